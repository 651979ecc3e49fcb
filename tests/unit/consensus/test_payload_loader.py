"""Test how a leader reads entries back from the WAL for followers that lag."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.host.payload_loader import PayloadLoader
from curve_storage.consensus.raft.messages import APPEND, Message
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.units import MiB
from tests.unit.consensus.log_harness import MEMBERS, SEGMENT, opened, put

GROUPS = range(1, 9)
FOLLOWER = 2


class Leader:
    """A replica that leads its group in term 1."""

    def __init__(self, log: GroupLog) -> None:
        self.id = log.group
        self.log = log
        self.leading_term = 1
        self.payloads = None


class Host:
    """A fake Raft host whose groups have three entries each. It runs one background job at a time, in order."""

    def __init__(self, path: Path) -> None:
        self.log = opened(path, LogConfig(segment_size=SEGMENT, max_size=8 * SEGMENT))
        self.engine = SimpleNamespace(groups={}, outgoing={})
        for group in GROUPS:
            self.engine.groups[group] = Leader(self.log.create_group(group, MEMBERS))
            put(self.log, group, 3)
        self.loader = PayloadLoader(self)
        self.tasks: list[asyncio.Task[None]] = []
        self.jobs_done = 0
        self._thread = asyncio.Lock()

    def schedule(self) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        self.tasks.append(asyncio.create_task(work, name=name))

    async def in_background(self, action: Callable[[], Any]) -> Any:
        async with self._thread:
            await asyncio.sleep(0)
            self.jobs_done += 1
            return action()

    def append(self, group: int, *, after: int, count: int) -> None:
        """Pass an append of `count` entries to the loader."""
        leader = self.engine.groups[group]
        entries = leader.log.placeholders(after + 1, after + count, MiB)
        assert not self.loader.hold_back(leader, [Message(APPEND, group, 1, FOLLOWER, 1, after, entries=entries)])

    async def sent_headers(self) -> list[bytes]:
        await asyncio.gather(*self.tasks)
        return [entry.header for message in self.engine.outgoing[FOLLOWER] for entry in message.entries]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    made = Host(tmp_path)
    yield made
    made.log.close()


async def test_work_that_makes_room_in_the_wal_waits_for_only_one_read(host: Host) -> None:
    """All writes stop if segments are not recycled in time, and a follower that restarts lags in every group."""
    for group in GROUPS:
        host.append(group, after=0, count=3)
    await asyncio.sleep(0)
    assert await host.in_background(lambda: host.jobs_done) == 2
    assert await host.sent_headers() == [b"1", b"2", b"3"] * len(GROUPS)


async def test_a_repeated_probe_is_dropped_but_entries_that_follow_an_empty_append_are_not(host: Host) -> None:
    """An append without entries announces the commit index, and has the same previous entry as the next one."""
    host.append(1, after=0, count=2)
    host.append(1, after=0, count=2)
    host.append(1, after=2, count=0)
    host.append(1, after=2, count=1)
    assert await host.sent_headers() == [b"1", b"2", b"3"]
