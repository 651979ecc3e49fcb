# /etc/curve/mds.yaml: one MDS on each of three machines, with its own name and address.
name: mds-1
advertise: 192.0.2.1:6700
etcd:
  endpoints: ["192.0.2.1:2379", "192.0.2.2:2379", "192.0.2.3:2379"]
keyring: /etc/curve/keyring.json
# For encrypted volumes and file systems, name the same keyring as in the snapshotclone service.
# encryption_keys: /etc/curve/keys.json
