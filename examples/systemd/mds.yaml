# /etc/curve/mds.yaml: one MDS on each of three machines, with its own name and address.
name: mds-1
advertise: 192.0.2.1:6700
etcd:
  endpoints: ["192.0.2.1:2379", "192.0.2.2:2379", "192.0.2.3:2379"]
keyring: /etc/curve/keyring.json
# For encrypted volumes, name the keyring that the snapshotclone service has too.
# encryption_keys: /etc/curve/keys.json
