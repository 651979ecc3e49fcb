"""Configuration of the test cluster's Kubernetes components.

`control_plane` and `node` generate command lines and configuration files, `pki` issues their certificates, and
`node_init` runs as PID 1 inside each node.
"""
