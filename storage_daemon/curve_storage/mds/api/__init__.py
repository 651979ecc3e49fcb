"""The gRPC services of the MDS.

The servicers only translate between protobuf messages and the services of the current `LeaderTerm`. `base` obtains that
term or raises NotLeader, `convert` holds the conversions, and `authorization` checks the caller's role.

A request that changes records runs to completion even if its caller disconnects. Requests about volumes and file
systems wait until the chunkservers have confirmed that the metadata is up to date.
"""
