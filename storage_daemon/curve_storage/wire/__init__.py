"""The data-plane protocol: framed requests over TCP, with optional mutual TLS and capability tokens.

It carries block and file I/O as well as Raft traffic, and is designed to avoid copying payloads. The control plane uses
gRPC instead (see `curve_storage.rpc`). A frame consists of a fixed header, a small "meta" section with the request's
parameters, and a payload.

- `frame`, `messages`, `handshake`, `inventory` and `status`: the formats of frames, requests and errors.
- `epochs`: the numbers in requests by which copysets reject the former writers of a volume.
- `replica_reads`: the messages for reading from the nearest replica instead of the leader.
- `connection` and `buffers`: framing and buffer management, which both ends share.
- `channel`: the client side. It reconnects, but leaves retries to its caller.
- `server`, `authentication`, `reply_limits` and `metrics`: the server side, with authorization and admission control.
- `token`, `tickets`, `write_tickets` and `tls`: capability tokens, tickets for single ranges, and TLS contexts.
- `tls_transport`: TLS connections.
- `cleartext`: connections that continue unencrypted after their TLS handshake.
- `node_sockets`: Unix sockets for such connections within a node.

Message type numbers, status numbers and field layouts are part of the protocol between versions and must not change.
"""
