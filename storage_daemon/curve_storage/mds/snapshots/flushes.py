"""Ask the machine that writes to a volume to write back its cache. Volume hosts collect the requests by long polls.

This happens before a snapshot, so that it includes data that applications have written but not synced. The MDS does not
call the nodes. `flush` instead leaves a request, the volume host picks it up with `poll`, and reports with `finish`.

A *host* is the ID of a machine. `EntryRecord.hosts` lists the machines that have written to the volume during its
present attachment, so `hosts[-1]` is the current writer, and the list is empty if there has been none.
An *entry* is the volume's record, and its `holder` is the node or component to which the volume is attached.
"""

import asyncio
import random
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

from curve_storage.mds.state.records import EntryRecord
from curve_storage.model.holder import get_node_name

FLUSH_TIMEOUT_SECONDS = 2.0
"""How long a snapshot waits for the flush. It is then taken anyway, and is recorded as not flushed."""


@dataclass(frozen=True, slots=True)
class _Request:
    entry: EntryRecord
    result: asyncio.Future[bool]

    def is_visible_to(self, node: str) -> bool:
        return node in ("", get_node_name(self.entry.holder))


class Flushes:
    """Tracks the requests that ask a volume's node to write back its cache before a snapshot is taken.

    Volume hosts fetch the requests with long polls. In the methods, `node` is the node in the caller's certificate, or
    "" for an administrator.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._requests: dict[int, _Request] = {}
        # The event that ends each waiting poll, with the host that is polling.
        self._polls: dict[asyncio.Event, str] = {}

    async def flush(self, entry: EntryRecord) -> bool:
        """Ask the machine that writes to a volume to write back its cache, and return whether it did so in time.

        The caller must not hold the volume's lock, because the writes may allocate segments.
        """
        if entry.holder is None or not entry.hosts:
            return False
        number = self._rng.getrandbits(64)
        request = self._requests[number] = _Request(entry, asyncio.get_running_loop().create_future())
        for wake, host in self._polls.items():
            if host == entry.hosts[-1]:
                wake.set()
        try:
            return await asyncio.wait_for(request.result, FLUSH_TIMEOUT_SECONDS)
        except TimeoutError:
            return False
        finally:
            del self._requests[number]

    async def poll(self, host: str, node: str, seen: Collection[int], timeout: float) -> dict[int, int]:
        """Wait up to `timeout` seconds for a cache flush request for the machine `host` whose ID is not in `seen`.

        Return the volume ID of each of that machine's pending requests, by request ID.
        """
        if all(number in seen for number in self._requests_of(host, node)):
            wake = asyncio.Event()
            self._polls[wake] = host
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(wake.wait(), timeout)
            finally:
                del self._polls[wake]
        return self._requests_of(host, node)

    def _requests_of(self, host: str, node: str) -> dict[int, int]:
        return {
            number: request.entry.id
            for number, request in self._requests.items()
            if request.entry.hosts[-1] == host and request.is_visible_to(node)
        }

    def finish(self, number: int, node: str, *, flushed: bool) -> None:
        """Record whether a node has flushed a volume's cache as requested, unless the request has timed out."""
        request = self._requests.get(number)
        if request is not None and request.is_visible_to(node) and not request.result.done():
            request.result.set_result(flushed)

    def end_polls(self) -> None:
        """End the long polls in which volume hosts wait for flush requests, so that they find the next MDS leader."""
        for wake in self._polls:
            wake.set()
