"""A server's communication with the metadata service (MDS).

The server registers its disk (`registration`) and then sends periodic heartbeats (`sender`) with the state of the disk
and its copysets (`reports`, `lagging_voters`). The replies carry the addresses of the peers, the cluster's time and
feature level, and `orders` to create or remove replicas, change memberships and transfer leaderships.
"""
