"""Test that recycling unused WAL segments in the background is crash-safe."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from curve_storage.clock import ManualClock
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import COMMAND, LogEntry
from curve_storage.consensus.host.segment_preallocator import SegmentPreallocator
from tests.unit.consensus.log_harness import MEMBERS, SEGMENT, commit, opened

CONFIG = LogConfig(segment_size=SEGMENT, max_size=8 * SEGMENT)


class Host:
    """A fake Raft host that runs one maintenance job at a time, then writes to the WAL and simulates a crash."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.log = opened(path / "log", CONFIG)
        self.engine = SimpleNamespace(log=self.log)
        self.clock = ManualClock()
        self.tasks: list[asyncio.Task[None]] = []
        self.lives = 0
        self.damage: list[str] = []
        self._maintenance = asyncio.Lock()

    def schedule(self) -> None: ...

    def spawn(self, work: Any, name: str) -> asyncio.Task[None]:
        self.tasks.append(asyncio.get_running_loop().create_task(work, name=name))
        return self.tasks[-1]

    async def in_background(self, action: Callable[[], Any]) -> None:
        async with self._maintenance:
            await asyncio.sleep(0)
            action()
            self.write(2)
            self.lives += 1
            copy = self.path / f"crash-{self.lives}"
            shutil.copytree(self.path / "log", copy)
            after = opened(copy, CONFIG)
            damage = after.damage + [log.corrupt for log in after.groups.values() if log.corrupt]
            self.damage += damage
            after.close()

    def write(self, count: int) -> None:
        group = self.log.groups[1]
        for _ in range(count):
            self.log.save(group, None, [LogEntry(group.last_index + 1, 1, COMMAND, b"", bytes(SEGMENT * 2 // 5))], None)
            commit(self.log)


def test_segments_released_while_others_are_recycled_leave_no_gap(tmp_path: Path) -> None:
    async def run() -> None:
        host = Host(tmp_path)
        log = host.log
        group = log.create_group(1, MEMBERS)
        host.write(15)
        group.released = group.last_index
        supply = SegmentPreallocator(host)  # type: ignore[arg-type]
        for keep in (4, 2):
            supply.recycle(log.reclaim_segments(keep)[0])
            # Let the background task start on the first file.
            await asyncio.sleep(0)
        while not all(task.done() for task in host.tasks):
            await asyncio.sleep(0)
        await asyncio.gather(*host.tasks)
        assert host.lives >= 5
        assert not host.damage

    asyncio.run(run())
