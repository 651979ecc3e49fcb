"""List the candidates of an election, sharing each listing among all interested tasks of this process.

Only listings are authoritative. The watch merely triggers the next one early, since it can hang on a broken connection.
"""

import asyncio
from contextlib import aclosing, suppress
from dataclasses import dataclass

from curve_storage.aio.repeat import idle, repeat
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.model import KeyValue
from curve_storage.coordination.watch import replay
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs

POLL_SECONDS = 2.5
"""Seconds to wait for another task to list the election's candidates before reading them from etcd directly."""
_RETRY_DELAY_SECONDS = 0.5

log = logs.get("election")


@dataclass(frozen=True, slots=True)
class CandidateListing:
    """The etcd keys of an election's candidates at one revision, oldest first. The first is the leader's."""

    keys: list[KeyValue]
    revision: int


class CandidateReader:
    """Reads an election's candidates from etcd, and shares each result with all tasks that are waiting for one."""

    def __init__(self, client: EtcdClient, prefix: bytes) -> None:
        self._client = client
        self._prefix = prefix
        self._revision = 0
        self._next: asyncio.Future[CandidateListing] | None = None

    async def read(self, *, deadline: float | None = None) -> CandidateListing:
        keys, revision = await self._client.get_prefix(self._prefix, deadline=deadline)
        listing = CandidateListing(sorted(keys, key=lambda kv: kv.create_revision), revision)
        self._revision = max(self._revision, revision)
        if self._next is not None and not self._next.done():
            self._next.set_result(listing)
        self._next = None
        return listing

    async def next(self) -> CandidateListing:
        """Return the next list of candidates that any task reads from etcd, or read one after `POLL_SECONDS`.

        It may have an earlier revision than a previous list. Errors of `read` are propagated.
        """
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        done, _ = await asyncio.wait([self._next], timeout=POLL_SECONDS)
        return done.pop().result() if done else await self.read()

    async def follow(self) -> None:
        """Watch the election's keys in etcd and read the candidates again after every change, until cancelled."""
        await repeat("election watch", self._watch, interval=_RETRY_DELAY_SECONDS, log=log)

    async def _watch(self) -> None:
        # `next` falls back to polling, and its callers report an outage of etcd.
        with suppress(CurveError):
            start = (await self.read()).revision + 1
            # The watch may rightly wait for ever, so `repeat` must not report this round as hung.
            with idle():
                async with aclosing(replay(self._client, self._prefix, start, timeout=None)) as changes:
                    async for change in changes:
                        if change.revision > self._revision:
                            await self.read()
