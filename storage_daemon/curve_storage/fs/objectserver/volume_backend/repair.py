"""Check the index against the objects' footers, or rebuild it from them. The caller must be the only writer.

The *index* is the database that records each object's blocks, and the *free map* is its list of unused ones. A *footer*
at the end of each object repeats its name, blocks and checksum. It is authenticated with a key from the *superblock*,
so that file content cannot imitate one. A *namespace* holds the objects of one file system, and its *marker* is the
object without which the server refuses to serve them.
"""

import time
from bisect import bisect_left, insort
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import apsw
from crc32c import crc32c

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import Corruption, FailedPrecondition, NoSpace, Unavailable
from curve_storage.fs.objectserver.volume_backend import footer
from curve_storage.fs.objectserver.volume_backend.device import BlockIO, Device
from curve_storage.fs.objectserver.volume_backend.extents import Extent, end_of, merge, slice_extents, subtract
from curve_storage.fs.objectserver.volume_backend.footer import Footer
from curve_storage.fs.objectserver.volume_backend.index import IndexEntry
from curve_storage.fs.objectserver.volume_backend.layout import REBUILD_HINT, Layout, Superblock
from curve_storage.fs.objectserver.volume_backend.store import VolumeObjectStore
from curve_storage.objectstore.api import MARKER_NAME
from curve_storage.units import BLOCK_SIZE

_DEFAULT_LAYOUT: Final = Layout()
_SCAN_BLOCKS: Final = 1024
_MAX_CONCURRENT_OBJECTS: Final = 16


@dataclass
class Report:
    """The result of a check or a rebuild.

    Attributes:
        objects: The number of intact objects.
        index_problems: Reasons to rebuild the index.
        damaged: Objects, as FILESYSTEM-ID/NAME, whose data or footer are corrupt. A rebuild leaves them out, unless
            the data is intact and the index can still be read.
        unreadable_blocks: Corrupt blocks that a rebuild found. Each may have held the footer of a lost object.
        allocation_unit: The store's allocation unit in bytes, as a check has found it.
        free_map_seconds: The time that a check took to read the whole index, rebuild the free map and compare it.
    """

    objects: int = 0
    index_problems: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    unreadable_blocks: int = 0
    allocation_unit: int = field(default=0, compare=False)
    free_map_seconds: float | None = field(default=None, compare=False)


async def check(
    blocks: BlockIO,
    where: str,
    layout: Layout = _DEFAULT_LAYOUT,
    *,
    data: bool = True,
    now: Callable[[], float] = time.monotonic,
) -> Report:
    """Check the index and its free map and, with `data`, read every object and its footer. This writes nothing.

    Raises FailedPrecondition if the volume holds no store.
    """
    device = Device(blocks, where)
    superblock = await _find_superblock(device, layout)
    key = superblock.key
    started = now()
    try:
        entries, problems = await _read_index(blocks, where, layout)
    except Corruption as error:
        return Report(index_problems=[error.what])
    report = Report(
        len(entries), problems, allocation_unit=superblock.layout.unit * BLOCK_SIZE, free_map_seconds=now() - started
    )

    if not data:
        return report

    async def verify(namespace: int, name: str, entry: IndexEntry) -> None:
        at = footer.address(entry)
        last_block, _ = await device.read_around_damage(at, 1)
        found = await _read_footer(device, key, at, bytes(last_block))
        if found is not None and (found.namespace, found.name, found.entry) != (namespace, name, entry):
            report.index_problems.append(f"the entry of {namespace}/{name} differs from the footer in its blocks")
        elif found is None or not await _is_intact(device, entry):
            report.damaged.append(f"{namespace}/{name}")
            report.objects -= 1

    for at in range(0, len(entries), _MAX_CONCURRENT_OBJECTS):
        await gather_all([verify(*each) for each in entries[at : at + _MAX_CONCURRENT_OBJECTS]])
    report.damaged.sort()
    return report


async def open_checked(
    blocks: BlockIO, where: str, layout: Layout, *, epoch: int, rescued_epoch: int
) -> VolumeObjectStore:
    """Open the store, after checking its index unless that has been done since the volume's last rescue.

    The index spans several copysets. If a rescue finds these behind by different amounts, it can lack objects of any
    age. Accepting the rescue does not change that.

    Args:
        rescued_epoch: The epoch that the last rescue gave the volume, or 0 if it has never been rescued.

    Raises:
        CurveError: Corruption if the index is damaged, or an error of `VolumeObjectStore.open`.
    """
    needs_check = bool(rescued_epoch)
    # The volume may still be blank.
    with suppress(FailedPrecondition):
        if needs_check:
            needs_check = (await _find_superblock(Device(blocks, where), layout)).checked_rescue != rescued_epoch
        if needs_check and (problems := (await check(blocks, where, layout, data=False)).index_problems):
            raise Corruption(f"the index is damaged after a rescue: {problems[0]}", where=where, todo=REBUILD_HINT)
    store = await VolumeObjectStore.open(blocks, where, layout, epoch=epoch)
    if needs_check:
        store.set_checked_rescue(rescued_epoch)
    return store


async def rebuild(
    blocks: BlockIO,
    where: str,
    layout: Layout = _DEFAULT_LAYOUT,
    *,
    epoch: int,
    marks: Mapping[int, bytes],
    mark_empty: bool = False,
    progress: Callable[[int], None] = lambda scanned: None,
) -> Report:
    """Replace the index with one of all intact objects on the volume. An interrupted rebuild can be repeated.

    Args:
        epoch: The caller's epoch as the volume's writer.
        marks: The content of each file system's marker object, by file system ID. A lost marker is rewritten if
            other objects of that file system remain.
        mark_empty: Whether all file systems in `marks` are known to use this store, and get a marker in any case.
        progress: Receives the number of bytes scanned so far.

    Raises:
        FailedPrecondition: No copy of the superblock is left.
        NoSpace: The volume must be extended first. No object is lost.
    """
    device = Device(blocks, where)
    report = Report()
    superblock = await _find_superblock(device, layout)
    found = await _select(device, await _scan(device, superblock, report, progress), report)
    entries: list[tuple[int, str, IndexEntry]] = []
    with suppress(Corruption):
        entries, _ = await _read_index(blocks, where, layout)
    # Copy before the old index is replaced. An interrupted rebuild leaves no index, and the next one finds only the
    # objects that have a footer.
    copies = await _copy_unselected(device, superblock, epoch, entries, found)
    found += copies
    report.objects = len(found)
    report.damaged = sorted(set(report.damaged).difference(f"{each.namespace}/{each.name}" for each in copies))
    store = await VolumeObjectStore.rebuild(device, superblock, found, epoch)
    try:
        users = set(marks) if mark_empty else {each.namespace for each in found}.intersection(marks)
        for namespace in sorted(users - {each.namespace for each in found if each.name == MARKER_NAME}):
            await store.store_for(namespace).prepare()
            await store.store_for(namespace).put(MARKER_NAME, marks[namespace])
    finally:
        await store.close()
    return report


async def _read_index(
    blocks: BlockIO, where: str, layout: Layout
) -> tuple[list[tuple[int, str, IndexEntry]], list[str]]:
    """Return the result of `VolumeObjectStore.read_index`. Raises Corruption if the index is too damaged for that."""
    try:
        store = await VolumeObjectStore.open(blocks, where, layout)
        try:
            return await store.read_index()
        finally:
            await store.close()
    except (FailedPrecondition, Unavailable) as error:
        # The store reports a damaged index as Unavailable too, with Corruption or an SQLite error as the cause.
        if isinstance(error, Unavailable) and not isinstance(error.__cause__, (Corruption, apsw.Error)):
            # The volume did not answer, which says nothing about the state of the index.
            raise
        raise Corruption(error.what, where=where, todo=REBUILD_HINT) from error


async def _copy_unselected(
    device: Device, superblock: Superblock, epoch: int, entries: list[tuple[int, str, IndexEntry]], found: list[Footer]
) -> list[Footer]:
    """Copy each intact object of the old index that is not among `found` to unused blocks, and return the new footers.

    A rescue may lose the footer of an object while its data and its entry in the index survive. The footer cannot be
    rewritten in place, because its block may hold another object, and nothing tells which of the two was deleted.

    The copies use no block of the old index's objects, so that index remains valid. Raises NoSpace.
    """
    unit = superblock.layout.unit
    selected = {(each.namespace, each.name) for each in found}
    used = [extent for each in found for extent in each.entry.extents]
    used += [extent for _, _, entry in entries for extent in entry.extents]
    gaps = list(subtract(superblock.layout.data_regions(device.size), merge(used)))
    copies: list[Footer] = []
    for namespace, name, entry in entries:
        if (namespace, name) in selected or not await _is_intact(device, entry):
            continue
        # Round up to whole allocation units.
        count = -(-footer.blocks_needed(entry.size, name, extent_count=1) // unit) * unit
        start = _take_blocks(gaps, count)
        if start is None:
            raise NoSpace(
                f"cannot rebuild the index: there is no room to copy {namespace}/{name}, which has lost its footer",
                where=device.where,
                todo="Enlarge the volume with `curve volume extend`, and repeat the rebuild",
            )
        copy = Footer(namespace, name, (epoch, len(copies)), IndexEntry(entry.size, entry.checksum, [(start, count)]))
        await device.write(start, footer.append(superblock.key, await _read_data(device, entry), copy))
        copies.append(copy)
        selected.add((namespace, name))
    return copies


def _take_blocks(gaps: list[Extent], count: int) -> int | None:
    """Remove `count` blocks from the first gap that has so many, and return their address, or None if no gap has."""
    for number, (start, length) in enumerate(gaps):
        if length >= count:
            gaps[number] = (start + count, length - count)
            return start
    return None


async def _find_superblock(device: Device, layout: Layout) -> Superblock:
    """Return the superblock, or else its backup, or else the first intact copy at the start of a stripe."""
    for at in (0, layout.backup, *range(layout.stripe, device.size, layout.stripe)):
        if at < device.size:
            with suppress(Corruption, FailedPrecondition):
                return Superblock.decode(bytes(await device.read(at, 1)), device.where)
    raise FailedPrecondition(
        "the volume holds no object store, or has lost every copy of its superblock",
        where=device.where,
        todo="Check the volume's path, and see `curve status`",
    )


async def _scan(
    device: Device, superblock: Superblock, report: Report, progress: Callable[[int], None]
) -> list[Footer]:
    """Read all data blocks of the volume, and return every authentic footer, including outdated ones."""
    found: list[Footer] = []
    at = 0
    while (extent := superblock.layout.next_data(at, device.size)) is not None:
        start, length = extent
        count = min(length, _SCAN_BLOCKS)
        data, unreadable = await device.read_around_damage(start, count)
        report.unreadable_blocks += len(unreadable)
        # A footer ends its block with MAGIC, so the last byte rules out most blocks cheaply.
        for number, last_byte in enumerate(data[BLOCK_SIZE - 1 :: BLOCK_SIZE]):
            if last_byte == footer.MAGIC[-1]:
                block = bytes(data[number * BLOCK_SIZE : (number + 1) * BLOCK_SIZE])
                if (each := await _read_footer(device, superblock.key, start + number, block)) is not None:
                    found.append(each)
        at = start + count
        progress(at * BLOCK_SIZE)
    return found


async def _select(device: Device, candidates: list[Footer], report: Report) -> list[Footer]:
    """Choose, from the footers that a scan has found, the objects that go into the rebuilt index.

    That is the newest intact object of each name, unless a newer object has taken some of its blocks. Outdated footers
    remain where a server crashed between updating an object's blocks and updating the index.
    """
    chosen: dict[tuple[int, str], Footer] = {}
    damaged: set[tuple[int, str]] = set()
    taken: list[Extent] = []
    # `order` is the writer's epoch and a serial number, so this puts the newest object first.
    candidates = sorted(candidates, key=lambda each: each.order, reverse=True)
    for at in range(0, len(candidates), _MAX_CONCURRENT_OBJECTS):
        batch = candidates[at : at + _MAX_CONCURRENT_OBJECTS]
        for each, intact in zip(batch, await gather_all([_is_intact(device, one.entry) for one in batch]), strict=True):
            if (each.namespace, each.name) in chosen or any(_overlaps(taken, extent) for extent in each.entry.extents):
                continue
            if intact:
                chosen[each.namespace, each.name] = each
                for extent in each.entry.extents:
                    insort(taken, extent)
            else:
                damaged.add((each.namespace, each.name))
    report.damaged = [f"{namespace}/{name}" for namespace, name in sorted(damaged.difference(chosen))]
    return list(chosen.values())


def _overlaps(taken: list[Extent], extent: Extent) -> bool:
    """Return whether `extent` overlaps any of the sorted, disjoint extents in `taken`."""
    start, _ = extent
    # Only the last extent that starts before the end of this one can reach into it.
    after = bisect_left(taken, (end_of(extent), 0))
    return after > 0 and end_of(taken[after - 1]) > start


async def _read_footer(device: Device, key: bytes, at: int, block: bytes) -> Footer | None:
    """Return the footer that ends in `block`, at the address `at`, or None. A long one begins in earlier blocks."""
    addresses = footer.earlier_addresses(key, at, block)
    if addresses is None:
        return None
    earlier = [(await device.read_around_damage(address, 1))[0] for address in addresses]
    return footer.decode(b"".join([*earlier, block]))


async def _read_data(device: Device, entry: IndexEntry) -> bytes:
    parts = [await device.read(*extent) for extent in slice_extents(entry.extents, 0, -(-entry.size // BLOCK_SIZE))]
    return b"".join(parts)[: entry.size]


async def _is_intact(device: Device, entry: IndexEntry) -> bool:
    try:
        return crc32c(await _read_data(device, entry)) == entry.checksum
    except Corruption:
        return False
