"""Repair a record that is corrupt on one etcd member with an intact copy from another member.

Each member serves reads from its own disk, so corruption is visible only on the affected member. An ordinary put
replaces the value on all members. The put is not conditional on the record's value: each member evaluates conditions on
its own copy, so the corrupt member could reach a different result from the rest.
"""

from collections.abc import Sequence

from curve_storage.errors import Corruption, NewerVersion, ResourceExhausted
from curve_storage.mds.state.records import EtcdRecord, decode
from curve_storage.mds.state.store import MemberCopy, Store
from curve_storage.telemetry import logs, metrics

log = logs.get("mds.records")
_repaired = metrics.counter(
    "curve_mds_records_repaired", "Corrupt records in etcd that were repaired from another member's copy"
)


def is_intact(key: str, copy: MemberCopy) -> bool:
    try:
        decode(key, copy.value)
    except Corruption, NewerVersion:
        return False
    return True


def choose(key: str, copies: Sequence[MemberCopy]) -> MemberCopy | None:
    """Choose, from the etcd members' copies of a record, an intact one with the newest revision, or return None.

    The revisions of corrupt copies count too, so the result is None if only those are the newest. An intact copy from a
    member that lags behind would undo an acknowledged change.
    """
    newest = max((copy.revision for copy in copies), default=0)
    return next((copy for copy in copies if copy.revision == newest and is_intact(key, copy)), None)


async def repair(store: Store, key: str, damage: Corruption | NewerVersion) -> EtcdRecord:
    """Rewrite a corrupt record on all etcd members and return it.

    `damage` can be NewerVersion, because corruption can make a record look like one from a newer version. It is raised
    again if no member has a usable copy. Errors of `store.commit` are propagated.
    """
    copies = await store.copies(key)
    good = choose(key, copies)
    if good is None:
        if len(copies) < 2 and isinstance(damage, Corruption):
            # No other member has returned this key, so the damage may be in the key's own bytes, which a put cannot
            # repair. The other members would then have the record intact under its true key, so load from one of them.
            store.switch_member()
        raise damage
    damaged = [copy.member for copy in copies if not is_intact(key, copy)]
    try:
        await store.commit({key: good.value}, [])
    # etcd rejected the write, but the intact copy can still be used.
    except ResourceExhausted as error:
        log.warning(
            "failed to rewrite a corrupt record in etcd; using an intact copy from another member",
            key=key, damaged_on=damaged, intact_on=good.member, error=str(error),
        )  # fmt: skip
    else:
        _repaired.inc()
        log.error(
            "a record was corrupt on an etcd member; repaired it from another member's copy",
            key=key, damaged_on=damaged, taken_from=good.member,
            hint="Monitor the disk of that member, and replace it if this happens again",
        )  # fmt: skip
    return decode(key, good.value)
