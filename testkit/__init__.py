"""What `tests`, `e2e` and `bench` share. It imports none of them, and they do not import each other.

- `testcluster`: a real Kubernetes cluster on one machine, and the programs and images that it needs.
- `installation`: installs Curve on that cluster, and creates PVCs and pods.
- `playground`: clusters of local processes with volumes and mounts, and checks of their replicas and resource usage.
- `disks`: devices that are backed by a file, and disks that fail on request.
- `databases`: PostgreSQL and MariaDB servers.
- `mds`: an MDS with simulated chunkservers, for large clusters.
- `workloads`: loads that a test runs briefly and a benchmark runs for longer.
- `docs`: reads the commands in the documentation, and runs them.
- `certificates`, `tls_handshake`, `sandbox`: TLS material, and programs that cannot outlive their parent.
"""
