"""Tests for what `curve rescue` shows before it changes anything."""

from typing import Any

from curve_storage.mds.api.rescue_preview import describe_rescue
from curve_storage.mds.state.records import FilesystemRecord, SegmentRecord, pack_ids
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.units import GiB


async def test_file_system_is_affected_if_only_its_object_store_is(pooled: Any) -> None:
    term = pooled.term
    pooled.clock.ahead = 1e9  # The reply has no room for a time before 1970.
    await pooled.beats()
    for number, name in enumerate(("shared", "other"), start=1):
        await term.context.state.commit(
            FilesystemRecord(id=number, name=name, store="s3://b", prefix=name, partitions=())
        )
    store = await term.namespace.create_volume("/store", GiB, labels={VOLUME_LABEL: "shared.2"})
    (pool,) = term.context.tables.pools
    await term.context.state.commit(
        SegmentRecord(volume=store.id, index=0, pool=pool, first_chunk=1, copysets=pack_ids([1] * 64))
    )
    for disk in pooled.disks[1:]:
        disk.up = False
    await pooled.beats(12)

    preview = await describe_rescue(term.context, {disk.id for disk in pooled.disks[1:]})

    assert [each.name for each in preview.filesystems] == ["shared"]
