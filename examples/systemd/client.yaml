# /etc/curve/client.yaml: the cluster's addresses, for `curve` and the volume host.
mds: ["192.0.2.1:6700", "192.0.2.2:6700", "192.0.2.3:6700"]
