"""The object server: a daemon that stores the objects of file systems, for clusters without S3.

It keeps them either in a local directory (`directory_backend`) or on a Curve block volume (`volume_backend`). `service`
implements the requests and their access control on top of either backend. `main`, `config` and `daemon` make up the
program.

Several servers can share one block volume for high availability (`failover`). The server to which the MDS has attached
the volume is called the holder, or the active server; the others are standbys. Epoch fencing guarantees that only one
of them writes. `reachability` detects a holder that is cut off from the volume, `relay` forwards requests from a
standby to the holder, and `maintenance` takes the volume away from all servers for a check or a repair.
`growth` extends the volume before it is full. `failover` makes the decisions, with three helpers: `shared_store` opens
and closes the store, `attachment` talks to the MDS, and `peers` talks to the other servers.

The client and the wire protocol are in `curve_storage.objectstore`.
"""
