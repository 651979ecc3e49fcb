"""Measure chains of clones, and decide when to shorten them. This module performs no I/O.

A volume's *chain* is the snapshots that it reads through, each of which is a *link*. A clone of a clone has two links.
A long chain slows down reads, and keeps all of its snapshots alive. To *flatten* a volume is to copy the data that it
shares into it, which ends the chain there.

`entry.sources` lists the snapshots that a volume reads directly, as (volume ID, snapshot number):

- A snapshot of another volume, from which it was cloned, is always a link.
- A snapshot of its own, to which it was rolled back, becomes a link when the user deletes it (it is then `hidden`).
  Switching between existing snapshots thus makes no chain.
"""

from collections.abc import Iterator
from itertools import accumulate

from curve_storage.mds.state.records import TRASH_ID, EntryRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.ledger import SpaceLedger, tenant_of

LONG_CHAIN = 4
"""A volume that reads through this many snapshots is flattened when it is cloned or rolled back."""
MAX_CHAIN = 32
"""The most snapshots that a clone reads through. Chains get this long only if flattening lacks space or time."""


def _with_ancestors(tables: Tables, entry: EntryRecord) -> Iterator[EntryRecord]:
    """Yield a volume, then the one from which it was cloned, and so on."""
    current: EntryRecord | None = entry
    while current is not None:
        yield current
        others = [volume for volume, _sn in current.sources if volume != current.id]
        current = tables.entries.get(others[-1]) if others else None


def _count_direct_links(tables: Tables, entry: EntryRecord) -> int:
    own_snapshots = tables.snapshots.get(entry.id, {})
    cloned_from = [sn for volume, sn in entry.sources if volume != entry.id]
    rolled_back_to = [own_snapshots.get(sn) for volume, sn in entry.sources if volume == entry.id]
    return len(cloned_from) + sum(each is not None and each.hidden for each in rolled_back_to)


def is_at_maximum(tables: Tables, entry: EntryRecord) -> bool:
    """Return whether a volume's chain is so long that a clone of it would exceed `MAX_CHAIN`."""
    lengths = accumulate(_count_direct_links(tables, each) for each in _with_ancestors(tables, entry))
    return any(length >= MAX_CHAIN for length in lengths)


def needs_flattening(tables: Tables, entry: EntryRecord) -> bool:
    """Return whether a volume's chain is long, and will remain so after the flattening that is in progress."""
    length = 0
    for volume in _with_ancestors(tables, entry):
        links = _count_direct_links(tables, volume)
        if links and volume.flattening:
            return False
        length += links
        if length >= LONG_CHAIN:
            return True
    return False


def has_space_to_flatten(ledger: SpaceLedger, entry: EntryRecord) -> bool:
    """Return whether a volume may take the extra space that flattening needs.

    A volume's *charge* is what it counts against its pool. An existing volume always may, because it is charged its
    full size already. The `parent` of a deleted one is `TRASH_ID`.

    A deleted volume can be in a chain too, because its snapshots outlive it and can still be cloned. It is charged only
    what it stores, so flattening increases its charge. That is allowed while its tenant's deleted volumes together
    store no more (`retained`) than the snapshots of the tenant's existing volumes may (`limit`).
    """
    totals = ledger.totals(entry.pool, tenant_of(entry.owner, entry.labels))
    return entry.parent != TRASH_ID or totals.retained <= totals.limit
