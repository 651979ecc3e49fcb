# /etc/curve/snapshotclone.yaml: each instance has its own name and address.
name: snapshotclone-1
advertise: 192.0.2.1:5556
mds: ["192.0.2.1:6700", "192.0.2.2:6700", "192.0.2.3:6700"]
etcd:
  endpoints: ["192.0.2.1:2379", "192.0.2.2:2379", "192.0.2.3:2379"]
store:
  location: s3://backups/curve
  options: {endpoint: "https://s3.example.com"}
  # Contains the files AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, which only the user curve should be able to read.
  credentials: /etc/curve/s3
# Encrypts the backups. Create this file with `curve key generate FILE`, give it to the user curve, and keep a copy.
encryption_keys: /etc/curve/keys.json
