"""Collects the cluster's state periodically, and keeps its history. Nothing here is filtered by user."""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.repeat import idle, repeat
from curve_storage.dashboard.activity import Entry, compare_findings, compare_states
from curve_storage.dashboard.history import History
from curve_storage.diagnosis.causes import fold, name_only_claims, prioritize
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.protection import Protection, assess_protection
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import Finding, Load, Rates
from curve_storage.telemetry import logs

INTERVAL_SECONDS = 3.0
UNWATCHED_INTERVAL_SECONDS = 60.0
"""Seconds between collections while nobody uses the dashboard. They only feed the charts and the activity log."""
WATCHED_FOR_SECONDS = 30.0
"""Seconds after a user's request for which the dashboard counts as watched."""
RESUME_WAIT_SECONDS = 8.0
"""Seconds for which the first request after a pause waits for fresh data, before it is answered from the old.

A collection takes most of this time when a node is down, which is when the old data would mislead.
"""
COLLECT_TIMEOUT_SECONDS = 30.0
MAX_ACTIVITY = 1000
CHARTED = ("read_iops", "write_iops", "read_bytes", "write_bytes", "p50", "p99")
"""The fields of `Load` whose history is kept."""

_log = logs.get("dashboard")


class Monitor:
    """Collects the cluster's state periodically, and keeps the latest two states and the findings and charts.

    Attributes:
        attempted: Set once the first collection has ended, whether or not it succeeded.
        state: The latest state as it was collected. Its `time` is 0 until there is one, and its `status` is None if no
            MDS answered.
        before: The state before that, if any. The `rates` are measured between the two.
        shown: The state that pages display. It is `state`, except that while no MDS answers, it keeps the lists and the
            time of the last answer, so that the pages do not become empty.
        outage: Why `shown` is not current, or "".
        causes: The `findings`, grouped by root cause.
        pool_histories: The used bytes of each pool over time. `total_history` has the cluster's load, and
            `claim_histories` that of each PVC.
    """

    def __init__(self, collect: Callable[[], Awaitable[ClusterState]]) -> None:
        self._collect = collect
        self._updated = asyncio.Event()
        self._viewed = asyncio.Event()
        self._is_paused = False
        self._viewed_at = time.monotonic()
        self.attempted = asyncio.Event()
        self.before: ClusterState | None = None
        self.state = self.shown = ClusterState(time=0)
        self.outage = ""
        self._protection: list[Protection] | None = None
        self.rates = Rates()
        self.findings: list[Finding] = []
        self.causes: list[Finding] = []
        self.activity: deque[Entry] = deque(maxlen=MAX_ACTIVITY)
        self.pool_histories: dict[str, History] = {}
        self.total_history = History(len(CHARTED))
        self.claim_histories: dict[str, History] = defaultdict(lambda: History(len(CHARTED)))

    @property
    def namespaces(self) -> set[str]:
        """The namespaces that contain PVCs, databases or snapshots for the dashboard to show."""
        found = {volume.namespace for volume in self.shown.volumes}
        if kubernetes := self.shown.kubernetes:
            found.update(database.namespace for database in kubernetes.databases)
            found.update(snapshot.namespace for snapshot in kubernetes.snapshots)
        return found - {""}

    def get_protection(self) -> list[Protection]:
        """Return how well backups and replication protect each PVC. The result is cached until the next refresh."""
        if self._protection is None:
            self._protection = assess_protection(self.shown, is_stale=bool(self.outage))
        return self._protection

    async def run(self) -> None:
        """Collect the cluster's state until cancelled, and less often while nobody is watching."""
        await repeat("cluster state", self._refresh_and_rest, interval=0, restart_helps=True, log=_log)

    async def _refresh_and_rest(self) -> None:
        started = time.monotonic()
        cpu_before = time.process_time()
        await self.refresh()
        with idle():
            # Sleep for the rest of the interval, but at least for the CPU time that the refresh took. A large cluster
            # is thus read less often, and at least half of the time remains for requests.
            await asyncio.sleep(max(started + INTERVAL_SECONDS - time.monotonic(), time.process_time() - cpu_before))
            if not self._is_watched():
                self._viewed.clear()
                self._is_paused = True
                with suppress(TimeoutError):
                    async with asyncio.timeout(started + UNWATCHED_INTERVAL_SECONDS - time.monotonic()):
                        await self._viewed.wait()

    def _is_watched(self) -> bool:
        return time.monotonic() - self._viewed_at < WATCHED_FOR_SECONDS

    async def note_viewer(self) -> None:
        """Record that a signed-in user is viewing the dashboard.

        If collecting the cluster's state was paused, resume it and wait briefly for fresh data.
        """
        self._viewed_at = time.monotonic()
        self._viewed.set()
        if self._is_paused:
            with suppress(TimeoutError):
                async with asyncio.timeout(RESUME_WAIT_SECONDS):
                    await self.wait_for_update()

    async def refresh(self) -> None:
        """Read the cluster's state once, and update the rates, findings and charts.

        A failure keeps the previous data, and is described in `outage`.
        """
        try:
            async with asyncio.timeout(COLLECT_TIMEOUT_SECONDS):
                state = await self._collect()
            before = self.state if self.state.time else None
            rates = await asyncio.to_thread(measure, before, state) if before else Rates()
            findings = await asyncio.to_thread(derive_findings, state, before)
            # `fold` groups the findings by root cause. Volumes that are not PVCs are then removed from each cause.
            causes = name_only_claims(await asyncio.to_thread(fold, findings), state.names_without_claim())
            # Passing the previous first cause keeps it ahead of others that merely affect more PVCs at the moment.
            causes = prioritize(causes, next(iter(self.causes), None))
            await self._record_claims(state, rates)
            self._record(state, rates, causes)
            self.before = before
            self.state = state
            self.rates = rates
            self.findings = findings
            self.causes = causes
        except Exception as error:
            _log.exception("failed to collect the cluster's state; the dashboard shows older data")
            self.outage = f"cannot collect the cluster's state: {str(error) or type(error).__name__}"
        self._is_paused = False
        self._protection = None
        self.attempted.set()
        # Wake the tasks that are waiting now. Later ones wait for the next refresh.
        self._updated.set()
        self._updated.clear()

    async def wait_for_update(self) -> None:
        await self._updated.wait()

    def _record(self, state: ClusterState, rates: Rates, causes: list[Finding]) -> None:
        """Update the displayed state, the outage message, the activity log and the charts from a new state."""
        self.activity.extend(compare_states(self.shown, state))
        self.activity.extend(compare_findings(self.causes, causes, state.time))
        self.outage = "" if state.status else "no MDS answers"
        self.shown = _keep_lists(self.shown, state) if self.shown.status and not state.status else state
        start = state.time - rates.seconds
        if state.status and "pools" not in state.unknown:
            self.pool_histories = {pool.name: self.pool_histories.get(pool.name) or History(1) for pool in state.pools}
            for pool in state.pools:
                self.pool_histories[pool.name].add(start, state.time, [pool.used])
        if rates.seconds:
            self.total_history.add(start, state.time, _charted_values(find_total_load(state, rates)))

    async def _record_claims(self, state: ClusterState, rates: Rates) -> None:
        start = state.time - rates.seconds
        # Only a complete list of volumes proves that a PVC is gone. Histories must survive an outage of the MDS.
        if state.status and "volumes" not in state.unknown:
            for name in self.claim_histories.keys() - {volume.name for volume in state.volumes}:
                del self.claim_histories[name]
        async for name in cooperatively(self.claim_histories.keys() | rates.claims.keys()):
            self.claim_histories[name].add(start, state.time, _charted_values(rates.claims.get(name)))


def find_total_load(state: ClusterState, rates: Rates) -> Load | None:
    """Return the load of all volumes, or None if it is unknown: some are in use, but none was measured."""
    is_known = rates.seconds and (rates.claims or not any(volume.nodes for volume in state.volumes))
    return rates.total if is_known else None


def _charted_values(load: Load | None) -> list[float | None]:
    return [getattr(load, name) if load else None for name in CHARTED]


def _keep_lists(old: ClusterState, new: ClusterState) -> ClusterState:
    """Return the objects that the MDS last listed, without claiming that they are still healthy."""
    return replace(
        old,
        disks=[replace(disk, state="unknown") for disk in old.disks],
        volumes=[replace(volume, healthy_replicas=None) for volume in old.volumes],
        scrapes=new.scrapes,
        kubernetes=new.kubernetes,
    )
