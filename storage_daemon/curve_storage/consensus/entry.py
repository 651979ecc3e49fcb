"""Raft log entries, the hard state, and the binary encoding of memberships.

An encoded membership is the header of a CONFIG entry. It also appears in WAL state records and in Raft snapshots.

A membership's `epoch` grows with every completed change. `outgoing` has the old voters during joint consensus.
"""

from struct import Struct, error
from typing import Final, NamedTuple

from crc32c import crc32c

from curve_storage.consensus.api import Buffer, Membership
from curve_storage.errors import Corruption, NewerVersion

# The kinds of entries: a command of the state machine, a new leader's first entry, and a membership.
COMMAND: Final = 0
NOOP: Final = 1
CONFIG: Final = 2
PLACEHOLDER: Final = 0x100
"""Stands for an entry that has yet to be read from the disk. It exists only in memory, and has no header or payload."""

_MEMBERSHIP: Final = Struct("<QHHH")  # The epoch, and the numbers of voters, outgoing voters and learners.
_MEMBERSHIP_VERSION: Final = 1


class LogEntry:
    """One Raft log entry. `payload` is shared without copying, so the proposer must never modify it."""

    __slots__ = ("_crc", "header", "index", "kind", "payload", "size", "term")

    def __init__(
        self, index: int, term: int, kind: int, header: bytes, payload: Buffer = b"", crc: int | None = None
    ) -> None:
        self.index = index
        self.term = term
        self.kind = kind
        self.header = header
        self.payload = payload
        self.size = len(header) + len(payload)
        self._crc = crc

    @property
    def crc(self) -> int:
        """The CRC32C of header and payload.

        The leader computes it once, and it is verified on the network and on disk.
        """
        if self._crc is None:
            self._crc = crc32c(self.payload, crc32c(self.header)) if self.payload else crc32c(self.header)
        return self._crc

    def __repr__(self) -> str:
        return f"Entry({self.index}@{self.term} kind={self.kind} {self.header!r:.40} +{len(self.payload)})"


class HardState(NamedTuple):
    """A member's current term and vote, which must be durable before a message reveals them (dissertation §3.8)."""

    term: int
    vote: int


class LoggedMembership(NamedTuple):
    """A membership, and the index of the log entry or snapshot from which it is in effect."""

    first_index: int
    membership: Membership


class TermRun(NamedTuple):
    """A run of consecutive log entries with the same term. It ends where the next run begins."""

    first_index: int
    term: int


def add_membership(configs: list[LoggedMembership], index: int, membership: Membership) -> None:
    """Add the membership of the entry `index` to those of a replica's log, unless it predates the replica.

    A joining replica starts with the group's current membership, and then receives older entries. These may name it as
    a voter, if it was a member before. It must not vote by them, because it has forgotten what it acknowledged then.
    """
    if not _predates(membership, configs):
        configs.append(LoggedMembership(index, membership))


def memberships_after_snapshot(
    configs: list[LoggedMembership], index: int, membership: Membership
) -> list[LoggedMembership]:
    """Return the memberships that a Raft log has after a snapshot is installed at `index`.

    That is the snapshot's membership, unless the replica was created with a newer one. See `add_membership`.
    """
    return [LoggedMembership(index, configs[0].membership if _predates(membership, configs) else membership)]


def _predates(membership: Membership, configs: list[LoggedMembership]) -> bool:
    # Only the first of `configs` is certain to be committed.
    return bool(configs) and membership.epoch < configs[0].membership.epoch


def pack_membership(membership: Membership) -> bytes:
    """Encode a membership as the format version (u8), the fields of `_MEMBERSHIP`, and all member IDs (u64)."""
    member_ids = (*membership.voters, *membership.outgoing, *membership.learners)
    head = _MEMBERSHIP.pack(
        membership.epoch, len(membership.voters), len(membership.outgoing), len(membership.learners)
    )
    return bytes((_MEMBERSHIP_VERSION,)) + head + Struct(f"<{len(member_ids)}Q").pack(*member_ids)


def check_known(kind: int, header: Buffer) -> None:
    """Raise NewerVersion if this version does not understand the entry's kind or membership format.

    Entries other than commands affect Raft itself as soon as they are appended, so a member must not store one that it
    does not understand.
    """
    if kind > CONFIG or (kind == CONFIG and header and header[0] > _MEMBERSHIP_VERSION):
        what = f"an entry of kind {kind}" if kind > CONFIG else f"a membership of format {header[0]}"
        raise NewerVersion(
            f"{what} is not known to this version", todo="Upgrade this server to the version that its peers run"
        )


def unpack_membership(data: Buffer) -> Membership:
    """Decode a membership that `pack_membership` encoded.

    Raises:
        Corruption: The data is malformed.
        NewerVersion: The data has a later format version.
    """
    check_known(CONFIG, data)
    try:
        if data[0] != _MEMBERSHIP_VERSION:
            raise Corruption(f"cannot decode a Raft membership: invalid format version {data[0]}")
        epoch, voters, outgoing, learners = _MEMBERSHIP.unpack_from(data, 1)
        member_ids = Struct(f"<{voters + outgoing + learners}Q").unpack(memoryview(data)[1 + _MEMBERSHIP.size :])
    except (error, IndexError) as failure:
        raise Corruption(f"cannot decode a Raft membership: {failure}") from failure
    return Membership(
        voters=member_ids[:voters],
        outgoing=member_ids[voters : voters + outgoing],
        learners=member_ids[voters + outgoing :],
        epoch=epoch,
    )
