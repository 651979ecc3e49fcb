"""A record that has rotted on the disk of one etcd member is taken from another member and written anew.

Every member answers from its own copy, so a flipped bit shows only where that member is asked. An ordinary put replaces
the value on all of them. It has no condition on the record itself: each member judges conditions by its own copy, and
the one with the rot could come to another result than the rest.
"""

from __future__ import annotations

from collections.abc import Sequence

from curve_storage.errors import Corruption, NewerVersion, ResourceExhausted
from curve_storage.mds.state.records import Record, decode
from curve_storage.mds.state.store import Copy, Store
from curve_storage.telemetry import logs, metrics

log = logs.get("mds.records")
_repaired = metrics.counter(
    "curve_mds_records_repaired", "Damaged records in etcd that were written anew from another member's copy"
)


def intact(key: str, copy: Copy) -> bool:
    try:
        decode(key, copy.value)
    except (Corruption, NewerVersion):
        return False
    return True


def choose(key: str, copies: Sequence[Copy]) -> Copy | None:
    """An intact copy as new as the newest of all, damaged ones included: an older one would take back a change that
    was acknowledged."""
    newest = max((copy.revision for copy in copies), default=0)
    return next((copy for copy in copies if copy.revision == newest and intact(key, copy)), None)


async def repair(store: Store, key: str, damage: Corruption | NewerVersion) -> Record:
    """The record, whole again on all members. Raises `damage` when none has a copy to take, else as `store.commit`. A
    flipped bit can make a record look like one of a newer version, too."""
    copies = await store.copies(key)
    good = choose(key, copies)
    if good is None:
        if len(copies) < 2 and isinstance(damage, Corruption):
            # Nobody else has such a key: it is the key that has rotted. What the member read from says cannot be used.
            store.turn_away()
        raise damage
    damaged = [copy.member for copy in copies if not intact(key, copy)]
    try:
        await store.commit({key: good.value}, [])
    except ResourceExhausted as error:  # refused; what was read is whole all the same
        log.warning(
            "a damaged record in etcd cannot be written anew yet",
            key=key, damaged_on=damaged, intact_on=good.member, error=str(error),
        )  # fmt: skip
    else:
        _repaired.inc()
        log.error(
            "a record had rotted in etcd; it was written anew from another member's copy",
            key=key, damaged_on=damaged, taken_from=good.member,
            todo="Watch this member's disk, replace it if it recurs",
        )  # fmt: skip
    return decode(key, good.value)
