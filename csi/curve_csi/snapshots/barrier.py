"""Collect the CreateSnapshot requests of VolumeSnapshots that are to be taken at one instant.

Kubernetes sends one request for each VolumeSnapshot. Only volumes whose request has arrived are included, because the
sidecar repeats a request until it has an outcome. No snapshot is therefore taken that Kubernetes never learns about.

Such VolumeSnapshots form a *set*, whose key and size each request knows. The *sidecar* is the external-snapshotter,
which sends the requests. A request that finds its set incomplete waits briefly and then fails with Aborted, but stays a
member. A set can therefore be larger than the number of requests that are in progress at a time.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from curve_storage.clock import Clock
from curve_storage.errors import Aborted
from curve_storage.telemetry.claims import WAITING_FOR_SET

WAIT_SECONDS = 15.0
"""How long one request waits for the others. This is well below the timeout of the sidecar."""
SET_TIMEOUT_SECONDS = 120.0
"""How long after the arrival of its latest member a set goes ahead without the missing ones."""
SET_EXPIRY_SECONDS = 600.0
"""How long a set survives without a request. This exceeds the longest default retry interval of the sidecar."""
MAX_WAITING = 8
"""The requests that may wait at a time. The sidecar has ten workers, and incomplete sets must not occupy them all."""

Take = Callable[[Mapping[str, str]], Awaitable[None]]
"""Takes the snapshots of a set, given the CSI ID of the volume for each snapshot's name."""


@dataclass
class _Set:
    """The requests of one set so far.

    `members` has the CSI ID of the volume for each snapshot's name. `arrived` is when the latest member joined, and
    `requested` is when any member last repeated its request. `taking` is set once the snapshots are being taken.
    """

    members: dict[str, str] = field(default_factory=dict)
    arrived: float = 0.0
    requested: float = 0.0
    taking: asyncio.Future[None] | None = None
    started: asyncio.Event = field(default_factory=asyncio.Event)


class Barrier:
    """Holds back CreateSnapshot requests until all snapshots that must be taken at one instant have been requested.

    These sets of requests are kept in memory, and the repeated requests rebuild them after a restart.
    """

    def __init__(self, clock: Clock, wait_seconds: float = WAIT_SECONDS) -> None:
        self._clock = clock
        self._wait_seconds = wait_seconds
        self._sets: dict[Hashable, _Set] = {}
        self._waiting = 0

    async def join(self, key: Hashable, size: int, name: str, volume: str, take: Take) -> None:
        """Wait until all `size` snapshots of the set `key` are requested, and `take` has taken them at one instant.

        After a timeout, the set goes ahead without its missing members. `take` runs only once for a set, so returning
        does not prove that the snapshot exists: it may have joined too late, or `take` may have failed to take it. The
        caller must then take it alone.

        Raises:
            Aborted: Other members are still missing. The caller must repeat the request, or call `leave`.
        """
        now = self._clock.monotonic()
        self._sets = {key: each for key, each in self._sets.items() if now - each.requested < SET_EXPIRY_SECONDS}
        group = self._sets.setdefault(key, _Set())
        group.requested = now
        if name not in group.members:
            group.members[name] = volume
            group.arrived = now
        if group.taking is None and (len(group.members) >= size or now - group.arrived >= SET_TIMEOUT_SECONDS):
            # It runs independently of the request, whose cancellation must not affect the other members.
            group.taking = asyncio.ensure_future(take(dict(group.members)))
            group.started.set()
        if group.taking is None and self._waiting < MAX_WAITING:
            self._waiting += 1
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(group.started.wait(), self._wait_seconds)
            finally:
                self._waiting -= 1
        if group.taking is None:
            raise Aborted(
                f"{WAITING_FOR_SET}: {len(group.members)} of {size} have arrived",
                where=name,
                todo="The caller retries automatically",
            )
        # The set remains, so that a member that was left out or comes late does not wait for the others again.
        await asyncio.shield(group.taking)

    def leave(self, name: str) -> None:
        """Forget the request for the snapshot `name`, because it is no longer to be taken together with others."""
        for group in self._sets.values():
            group.members.pop(name, None)
