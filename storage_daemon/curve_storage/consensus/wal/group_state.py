"""The WAL record that holds a Raft group's durable state apart from its entries."""

import msgspec

from curve_storage.consensus.api import Buffer


class GroupState(msgspec.Struct, frozen=True, array_like=True):
    """A group's state as written at the start of each WAL segment. Fields are encoded by position.

    Attributes:
        term: The current term.
        vote: The member voted for in that term, or 0.
        last_index: The index of the group's last entry when the record was written.
        last_term: The term of that entry.
        configs: The (index, encoded membership) pairs that may still be in effect.
        corrupt: Why the replica is damaged; empty if it is not.
        pending: The (index, term, encoded membership) of a snapshot whose installation has begun.
    """

    term: int
    vote: int
    last_index: int
    last_term: int
    configs: list[tuple[int, bytes]]
    corrupt: str = ""
    pending: tuple[int, int, bytes] | None = None


def pack_state(state: GroupState) -> bytes:
    return msgspec.msgpack.encode(state)


def unpack_state(data: Buffer) -> GroupState:
    return msgspec.msgpack.decode(data, type=GroupState)
