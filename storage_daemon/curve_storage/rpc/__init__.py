"""gRPC support for the control plane. The data plane has its own protocol (see `curve_storage.wire`).

- `channel` and `server`: channels and servers with common options, mutual TLS and certificate rotation.
- `server_tls`: follows a port's certificates, and closes its connections when a CA is removed.
- `anonymous` and `sockets`: limit, find and close the connections of a port.
- `errors`: conversion between CurveErrors and gRPC statuses, so that a client sees the server's exact error.
- `overload`: detects that calls queue up at a server.
- `caller_identity`: the role of a caller, taken from its certificate.
- `audit`: the log of who changed what, who was refused and who received a data key.
- `holder_messages`: conversion between the holder of a volume and its protobuf message.
- `mds_client`: stubs that find the leading metadata service (MDS) instance and retry until their deadline.
- `volumehost_client`: a stub for the volume host on this node.
- `relay`: forwarding of calls by another MDS instance, for clients that cannot reach the leader.
"""
