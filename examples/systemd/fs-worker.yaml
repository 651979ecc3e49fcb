# /etc/curve/fs-worker.yaml: the worker that frees space in all shared file systems. One is enough, and two do no harm.
mds: ["192.0.2.1:6700", "192.0.2.2:6700", "192.0.2.3:6700"]
bandwidth: 32Mi
