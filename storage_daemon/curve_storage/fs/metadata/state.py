"""What a partition stores of itself, beside its nodes."""

from __future__ import annotations

import msgspec

from curve_storage.fs.protocol.model import Usage


class Lease(msgspec.Struct, array_like=True):
    """seen: on the partition's clock. bytes, files: see `Grant`; of these its journal has used so many."""

    session: int
    tree: int
    seen: int = 0
    bytes: int = 0
    files: int = 0
    used_bytes: int = 0
    used_files: int = 0


class Reservation(msgspec.Struct, array_like=True):
    """Quota that a session has set aside in a tree. `seen` is its last renewal, on the partition's clock."""

    session: int
    tree: int
    bytes: int
    seen: int
    recalled: bool = False


class State(msgspec.Struct, array_like=True):
    """clock: milliseconds in which commands came. It stands still while the copyset does not serve, and no wrong time
    of day moves it far: sessions and nameless files end by it. wall: the leader's time at the last command. keep:
    milliseconds, see `Format`. dropped: only this is left of it, so that no late command makes it anew. leased: the
    number of the newest lease."""

    keep: int = 0
    nodes: int = 1
    clock: int = 0
    wall: int = 0
    usage: Usage = msgspec.field(default_factory=Usage)
    dropped: bool = False
    leased: int = 0
    leases: dict[int, Lease] = {}
    reservations: list[Reservation] = []
