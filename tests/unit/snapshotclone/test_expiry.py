"""Test the expiry of ended tasks."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from curve_storage.errors import Unavailable
from curve_storage.snapshotclone import format
from curve_storage.snapshotclone.runner import TaskRunner
from curve_storage.snapshotclone.tasks import ENDED, Task

BACKUP = format.make_id(bytes(8), "cluster", 1, 1)


def context_after_deletion() -> AsyncMock:
    """Return a context with an ended deletion of an empty backup, which is in the store again."""
    context = AsyncMock(clock=Mock(monotonic=lambda: 0.0), lock=lambda _: asyncio.Lock())
    context.table.tasks = {BACKUP: Task(id=BACKUP, kind="delete", source=Mock(), step=ENDED)}
    context.mds.snapshots.List.return_value = Mock(snapshots=[])
    context.repository.list_ids.return_value = {BACKUP}
    context.repository.list_deleting.return_value = set()
    context.repository.list_objects.return_value = {}
    context.repository.read_chunks.return_value = []
    return context


async def test_expired_deletion_keeps_a_recovered_backup() -> None:
    context = context_after_deletion()
    await TaskRunner(context).expire(0)
    context.repository.delete.assert_not_awaited()
    context.table.remove.assert_awaited_once_with(BACKUP)


async def test_failing_clean_up_does_not_block_later_tasks() -> None:
    context = context_after_deletion()
    context.repository.read_chunks.side_effect = Unavailable("the store is down")
    context.table.tasks["later"] = Task(id="later", kind="verify", source=Mock(), step=ENDED)
    await TaskRunner(context).expire(0)
    context.table.remove.assert_awaited_once_with("later")
