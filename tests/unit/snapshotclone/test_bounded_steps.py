"""Test that a backup of a large volume leaves the event loop time to renew the service's lease."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_storage.aio.pacing import ITEMS_PER_STEP
from curve_storage.errors import Corruption
from curve_storage.snapshotclone import backup_steps, format
from curve_storage.snapshotclone.format import BackupHeader, StoredChunk
from curve_storage.snapshotclone.tasks import Task
from tests.support.loop_steps import count_per_step

BACKUP, SIBLING = (format.make_id(bytes([number]) * 8, "cluster", 1, 1) for number in (1, 2))


@pytest.mark.parametrize("function", ["object_name", "parse_object_name"])
async def test_chunks_and_objects_are_compared_in_steps(monkeypatch: pytest.MonkeyPatch, function: str) -> None:
    uploader = format.uploader_of(SIBLING)
    chunks = [StoredChunk(index, (index, 1), 1, 1, uploader, bytes(32)) for index in range(6 * ITEMS_PER_STEP)]
    objects = {format.object_name(SIBLING, chunk): chunk.length for chunk in chunks}
    repository = SimpleNamespace(
        read_chunks=AsyncMock(return_value=chunks),
        list_objects=AsyncMock(return_value=objects),
        list_ids=AsyncMock(return_value={BACKUP, SIBLING}),
        list_deleting=AsyncMock(return_value=set()),
    )
    context = SimpleNamespace(
        repository=repository, table=SimpleNamespace(tasks={}), get_cluster_id=AsyncMock(return_value="cluster")
    )
    task = Task(id=BACKUP, kind="backup", source=BackupHeader(id=BACKUP, cluster_id="cluster"))
    run: Any = SimpleNamespace(task=task, context=context)
    with count_per_step(monkeypatch, format, function) as calls:
        await backup_steps.Uploader(run).find_existing(objects, chunks)
        assert await backup_steps.is_complete(run)
        assert not await backup_steps._find_garbage(run)
    assert sum(calls) >= len(chunks) and max(calls) <= 2 * ITEMS_PER_STEP


@pytest.mark.parametrize("count", [0, 2 * format.CHUNKS_PER_SECTION, 2 * format.CHUNKS_PER_SECTION + 1])
def test_index_is_encoded_in_sections_and_none_can_go_missing(count: int) -> None:
    chunks = [StoredChunk(index, (index, 1), 1, 1, bytes(8), bytes(32)) for index in range(count)]
    index = format.encode_index(BackupHeader(id=BACKUP), chunks)
    assert format.decode_chunks(index) == chunks
    assert index.count(b"CURVEBAK") == 2 + count // format.CHUNKS_PER_SECTION
    with pytest.raises(Corruption, match="truncated"):
        format.decode_chunks(index[: index.rindex(b"CURVEBAK")])
