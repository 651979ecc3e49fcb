"""A real multi-node Kubernetes cluster on one machine, for development and tests.

Use `python -m e2e.testcluster --help` from a shell, or `cluster.KubeCluster` from Python. Each node is a set of Linux
namespaces with its own containerd and kubelet. `images` builds the programs and container images, `kubernetes`
configures the control plane and the nodes, and `host` manages their processes and kernel resources.

Every resource on the host carries the cluster's name (`curve-box` by default), so that teardown can find it even after
a crash.
"""
