"""Scalability benchmark for the MDS, the etcd records and the block client's segment map."""
