"""The messages with which a client reads from any replica of a copyset, instead of its leader.

1. The client asks the leader for a *read index* (READ_INDEX): an index of the Raft log that includes every write which
   was committed when the request arrived.
2. It sends its reads with that index to a replica (REPLICA_READ), which answers once it has applied the index.

A read index is good for the reads that began before it was requested. The only writer of a volume also gets a *read
lease*: the promise that no other node writes to the volume for READ_LEASE_SECONDS. It knows its own writes, so it can
use one read index for that long. To keep the promise, the MDS waits for the leases to expire when it fences a volume.

A replica's files can be ahead of the entries that it has applied: after a restart, a Raft snapshot or a repair. Until
it has caught up, a block can return to older contents, or be looked up in the wrong file. Each such event therefore
changes the replica's *stamp*, a random number. A client must know the stamp before it requests the read index, which
then includes whatever the event has brought. docs/adr/0017-nearest-replica.md has the reasons for this design.
"""

from struct import Struct
from typing import Final

import msgspec

READ_LEASE_SECONDS: Final = 1.0
"""The duration of a read lease, from when the client requested it."""
LEASE_EXPIRY_SECONDS: Final = 1.1 * READ_LEASE_SECONDS
"""Seconds after which servers regard a read lease as expired. The margin allows for clocks with different rates."""

REPLICA_READ_PREFIX: Final = Struct("<QQ")
"""The read index and the stamp. In a REPLICA_READ, they are followed by the parameters of a CHUNK_READV."""
STAMP: Final = Struct("<Q")
"""The reply to a REPLICA_READ: the replica's stamp. The data is in the payload only if the request had that stamp."""


class ReadIndexRequest(msgspec.Struct):
    """The parameters of READ_INDEX.

    Attributes:
        epoch: Numbers the volume's attachments, as `generation` does the opens for writing within one. Together they
            reveal a client that was fenced.
        replica: The member that the client will read from.
        wants_lease: Whether the client is the only writer of the volume, and asks for a read lease.
    """

    group: int
    volume: int
    epoch: int
    generation: int
    replica: int
    wants_lease: bool


class ReadIndexReply(msgspec.Struct):
    """The reply to READ_INDEX."""

    index: int
    has_lease: bool


class FenceReply(msgspec.Struct):
    """The reply to FENCE if the fenced writer may have a read lease for `lease_seconds` more. Else it is empty."""

    lease_seconds: float
