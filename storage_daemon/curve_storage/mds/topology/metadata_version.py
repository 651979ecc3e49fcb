"""Detect metadata in etcd that is older than what the chunkservers have seen.

If etcd were restored from an old backup unnoticed, the MDS would issue volume IDs, epochs and chunk IDs a second time.
New data would overwrite old data, and writes would be dropped as duplicates.

The MDS therefore versions its metadata with a counter, the *stamp*. The stamp increases at the start of each leadership
term, and periodically while the metadata changes. Heartbeat replies carry a *mark*: the cluster ID, the term ID and the
newest stamp that is durable in etcd. Each chunkserver stores the mark on its disk and sends it back in every heartbeat.
The metadata lists the terms that led to it, with the first stamp of each. A mark that does not fit this list comes from
a history that the metadata lacks, and the MDS then refuses to serve.

A new leader does not serve volumes until enough chunkservers have presented matching marks (see `confirmation`).

A mark also lists the chunkservers and the pools. A restore thereby learns of those that were added after the backup,
even if all their disks are down.

Once most chunkservers have worked with this metadata for `heartbeat.offline_after` seconds, any other history is
abandoned (*settled*): the stamp jumps past it, and chunkservers that return with a mark from it are accepted again. A
restore (`mds.restore`) does the same after it has recovered the missing metadata from the chunkservers.

A *witness* is a chunkserver that has presented a matching mark in this term. The *grace period* is the time that a new
leader gives the chunkservers to report (`heartbeat.grace`).

A refusal is kept in `state.refusal`, and `state.check` raises it. An administrator can instead accept the loss of the
newer data by setting `serve_older_metadata`. The MDS then never refuses, and settles as soon as most chunkservers have
reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from curve_storage.errors import CurveError, NoSpace, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import Transport
from curve_storage.mds.state.records import CounterRecord
from curve_storage.mds.topology.confirmation import MAX_WITNESSES, Confirmation
from curve_storage.mds.view.builder import RETIRED
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType

STAMP = "stamp"
"""The name of the etcd counter that holds the version number of the metadata, which is called the stamp.

The counter's field `reserved` is simply the current stamp.
"""
STAMP_INTERVAL = 2.0
"""Seconds between increments of the metadata version while the metadata changes.

If etcd loses only changes that were made after the last increment, that is not detected.
"""
KEPT_TERMS = 512
"""The number of recent leadership terms that the cluster record lists."""
STAMP_JUMP = 1 << 20
"""How far the metadata version jumps in order to exceed every version that lost metadata may have reached.

This covers more than three weeks of continuous changes.
"""
_POLL_INTERVAL = 0.1
_REQUEST_TIMEOUT = 1.0

log = logs.get("mds.metadata_version")


class MetadataMark(NamedTuple):
    """The newest version of the MDS metadata that a chunkserver has seen, as stored on its disk.

    All fields are empty if the chunkserver has not received a version yet.

    Attributes:
        cluster: The cluster ID.
        term: The random ID of the MDS leadership term in which the version was issued.
        stamp: The version number, which increases as the metadata changes.
        chunkservers: A bitmap of the IDs of the chunkservers and metaservers that were not retired at that version.
        pools: A bitmap of the IDs of the pools at that version.
    """

    cluster: str = ""
    term: int = 0
    stamp: int = 0
    chunkservers: bytes = b""
    pools: bytes = b""


NO_MARK = MetadataMark()


def _to_bitmap(ids: Iterable[int]) -> bytes:
    bits = sum(1 << each for each in ids)
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _from_bitmap(bitmap: bytes) -> set[int]:
    numbers: set[int] = set()
    for at, byte in enumerate(bitmap):
        if byte:
            numbers.update(8 * at + bit for bit in range(8) if byte >> bit & 1)
    return numbers


def is_from_lost_history(terms: Sequence[tuple[int, int]], newest: int, mark: MetadataMark, settled: int = 0) -> bool:
    """Return whether a chunkserver has seen a metadata version that etcd lacks, which means that etcd lost changes.

    For example, with the terms (A, 1) and (B, 10) and a `newest` of 12, term A has issued 1 to 9, and term B 10 to 12.
    The marks (A, 9) and (B, 12) fit. (A, 10), (B, 13) and any mark of a term C do not.

    Args:
        terms: The (ID, first version number) of at most `KEPT_TERMS` leadership terms, oldest first.
        newest: The current version number in etcd.
        mark: The metadata version that the chunkserver reported.
        settled: Version numbers up to this one are always accepted; see `ClusterRecord.settled`.
    """
    if mark.stamp <= settled:
        return False
    first_versions = [first for _, first in terms]
    for position, (term, _) in enumerate(terms):
        if term == mark.term:
            last = first_versions[position + 1] - 1 if position + 1 < len(terms) else newest
            return mark.stamp > last
    # An unknown term is from a lost history, unless it is so old that etcd no longer lists it.
    forgotten = len(terms) >= KEPT_TERMS and mark.stamp < first_versions[0]
    return not forgotten


class MetadataVersionGuard:
    """Keeps the MDS from serving metadata that is older than what the chunkservers have already seen.

    It increments the version of the metadata, compares it with the versions that chunkservers report, and blocks
    requests until enough of them have confirmed it. `on_confirmed` is called once per leadership term, when the MDS
    starts serving volumes.
    """

    def __init__(
        self,
        context: MdsContext,
        transport: Transport,
        on_confirmed: Callable[[], None],
        get_restore_status: Callable[[], str],
    ) -> None:
        self._context = context
        self._transport = transport
        self._confirmation = Confirmation(context, on_confirmed)
        self._get_restore_status = get_restore_status
        self._foreign_clusters: dict[str, float] = {}
        """When a disk that belongs to another cluster last contacted this MDS, by the ID of that cluster."""
        self._begun = False
        self._settled = False
        self._stamped = 0
        """The value of `ClusterState.commits` when the version was last incremented."""
        self.latest = 0
        """The highest metadata version number (stamp) that any chunkserver has reported."""
        self._latest_marks: set[MetadataMark] = set()
        """The marks with the highest version number that heartbeats have carried during a restore."""
        self._mark = NO_MARK
        self._mark_commits = -1
        """The value of `ClusterState.commits` for which `_mark` was computed."""
        self._saw_unknown_disks = False
        """Whether a disk of this cluster that is not in the metadata has contacted the MDS."""

    # ---- Incrementing the metadata version

    async def begin(self) -> None:
        """Record the start of this leadership term in etcd, and increment the metadata version.

        If etcd is out of space, `stamp` retries later. That is safe, because no metadata can change until then.
        """
        try:
            await self._begin()
        except NoSpace as error:
            log.warning(
                "failed to record the new leadership term because etcd is out of space; will retry", error=str(error)
            )

    async def _begin(self) -> None:
        cluster = self._context.tables.cluster
        assert cluster is not None
        first = self._context.tables.counters.get(STAMP, 0) + 1
        terms = (*cluster.terms, (self._context.rng.getrandbits(63) or 1, first))[-KEPT_TERMS:]
        await self._context.state.commit(
            msgspec.structs.replace(cluster, terms=terms), CounterRecord(name=STAMP, reserved=first)
        )
        self._begun = True
        self._stamped = self._context.state.commits

    async def stamp(self) -> None:
        """Increment the metadata version in etcd if the metadata has changed since the last increment."""
        state = self._context.state
        if not self._begun:
            return await self._begin()
        if not self._settled and self._may_settle():
            return await self._settle()
        if state.commits == self._stamped:
            return
        await state.commit(CounterRecord(name=STAMP, reserved=self._context.tables.counters[STAMP] + 1))
        self._stamped = state.commits

    def _may_settle(self) -> bool:
        """Return whether to abandon all other histories now. This happens at most once in each term.

        The MDS cannot know whether such a history exists, because only chunkservers that are down may have seen it. It
        therefore waits until those count as offline, and requires a majority to have accepted this one.
        """
        config = self._context.config
        if not self._confirmation.is_confirmed:
            return False
        age = self._context.clock.monotonic() - self._context.monitor.started
        witnesses, known = self._confirmation.count()
        has_majority = 2 * witnesses > known
        return has_majority and (config.serve_older_metadata or age >= config.heartbeat.offline_after)

    async def _settle(self) -> None:
        """Declare this metadata authoritative, by raising its version above any that lost metadata may have reached.

        From then on, a chunkserver that returns with a version from lost metadata no longer stops the MDS from serving.
        """
        cluster = self._context.tables.cluster
        assert cluster is not None
        settled = max(self._context.tables.counters[STAMP], self.latest) + STAMP_JUMP
        await self._context.state.commit(
            msgspec.structs.replace(cluster, settled=settled), CounterRecord(name=STAMP, reserved=settled + 1)
        )
        self._settled = True
        self._stamped = self._context.state.commits

    def mark(self) -> MetadataMark:
        """Return the current metadata version, for chunkservers to store on their disks.

        It is already durable in etcd.

        The result is empty until enough chunkservers have confirmed that the metadata is up to date. If they stored a
        version of metadata that is rejected a moment later, it would make the newest metadata look outdated.
        """
        state = self._context.state
        tables = self._context.tables
        assert tables.cluster is not None
        if not (self._begun and self._confirmation.is_confirmed):
            return NO_MARK
        if self._mark_commits != state.commits:
            in_use = (record.id for record in tables.chunkservers.values() if record.admin != RETIRED)
            version = tables.cluster.cluster_id, tables.cluster.terms[-1][0], tables.counters[STAMP]
            self._mark = MetadataMark(*version, _to_bitmap(in_use), _to_bitmap(tables.pools))
            self._mark_commits = state.commits
        return self._mark

    def latest_topology(self) -> tuple[set[int], set[int]]:
        """Return the IDs of the chunkservers and of the pools that existed when the metadata was lost.

        They come from the newest metadata versions (marks) that chunkservers have reported during a restore.
        """
        return (
            {each for mark in self._latest_marks for each in _from_bitmap(mark.chunkservers)},
            {each for mark in self._latest_marks for each in _from_bitmap(mark.pools)},
        )

    # ---- Checking the versions that chunkservers report

    def check_mark(self, chunkserver: int, mark: MetadataMark, *, witness: bool = True) -> None:
        """Check that a registered chunkserver has not seen newer metadata than etcd holds.

        Args:
            chunkserver: The chunkserver's ID.
            mark: The metadata version on its disk. An empty one, or one of another cluster, reveals no conflict.
            witness: Whether the report is complete, so that it counts towards confirming that the metadata is up to
                date.

        Raises:
            Unavailable: This report or an earlier one shows that the metadata is outdated.
        """
        cluster = self._context.tables.cluster
        assert cluster is not None
        newest = self._context.tables.counters.get(STAMP, 0)
        if mark.term and mark.cluster == cluster.cluster_id:
            self.latest = max(self.latest, mark.stamp)
            # During a restore, newer marks are expected. They tell the restore which chunkservers and pools to wait
            # for.
            if self._context.tables.restore is not None:
                self._remember_topology(mark)
            elif is_from_lost_history(cluster.terms, newest, mark, cluster.settled):
                self._refuse(f"chunkserver {chunkserver} has seen later changes")
        self._context.state.check()
        if witness:
            self._confirmation.add_witness(chunkserver)

    def _remember_topology(self, mark: MetadataMark) -> None:
        # The mark in a registration has only the version.
        if mark.chunkservers and mark not in self._latest_marks:
            marks = {*self._latest_marks, mark}
            newest = max(each.stamp for each in marks)
            self._latest_marks = {each for each in marks if each.stamp == newest}

    def check_unknown_disk(self, address: str, mark: MetadataMark) -> None:
        """Handle an initialized disk that the metadata does not list, given the metadata version `mark` stored on it.

        A disk of another cluster is only noted. A disk of this cluster shows that the metadata is outdated, unless a
        restore or `_settle` has already accounted for that loss.

        Raises:
            Unavailable: The metadata is outdated.
        """
        mine = self._context.tables.cluster
        if mine is None or not mark.cluster:
            return
        if mark.cluster != mine.cluster_id:
            self._foreign_clusters[mark.cluster] = self._context.clock.monotonic()
        elif self.predates_restore(mark):
            self._saw_unknown_disks = True
            self.latest = max(self.latest, mark.stamp)
        # A disk with a version up to `settled` is from a history that has been given up, and proves nothing new.
        # One without any version cannot be dated, and so is not excused.
        elif not 0 < mark.stamp <= mine.settled:
            self._saw_unknown_disks = True
            self._refuse(
                f"the disk of the chunkserver at {address} belongs to this cluster, but is not in the metadata"
            )
            self._context.state.check()

    def predates_restore(self, mark: MetadataMark) -> bool:
        """Return whether the metadata version on a chunkserver's disk predates a running or finished restore."""
        tables = self._context.tables
        if tables.cluster is None or mark.cluster != tables.cluster.cluster_id:
            return False
        # A finished restore sets `restored_ms`, and raises `settled` above the stamps from before it.
        return tables.restore is not None or (bool(tables.cluster.restored_ms) and mark.stamp <= tables.cluster.settled)

    async def clusters_of_disks(self) -> set[str]:
        """Return the IDs of the clusters to which the running chunkservers belong.

        At the start of a term, wait up to the grace period for the first report.
        """
        context = self._context
        assert context.tables.cluster is not None
        while not (self._has_heard_from_own_disk() or self._foreign_clusters):
            if context.clock.monotonic() - context.monitor.started >= context.config.heartbeat.grace:
                break
            await asyncio.sleep(_POLL_INTERVAL)
        own = {context.tables.cluster.cluster_id} if self._has_heard_from_own_disk() else set()
        return own.union(self._foreign_clusters)

    def _has_heard_from_own_disk(self) -> bool:
        """Return whether any disk of this cluster has made contact, whether the metadata lists it or not."""
        return self._confirmation.has_witness or self._saw_unknown_disks or self.latest > 0

    def lost_clusters(self) -> list[str]:
        """Return the IDs of the clusters whose metadata etcd appears to have lost.

        These are the clusters whose disks have recently contacted this MDS while it has no chunkservers of its own.
        """
        now = self._context.clock.monotonic()
        grace = self._context.config.heartbeat.grace
        if self._context.tables.chunkservers:
            return []
        return sorted(cluster for cluster, last in self._foreign_clusters.items() if now - last < grace)

    def restore_in_progress_error(self) -> Unavailable:
        """Return the error for requests that must wait until the restore has finished."""
        return Unavailable(f"the metadata is being restored: {self._get_restore_status()}", todo="Retry the request")

    def exclude_from_confirmation(self, chunkserver: int) -> None:
        """Note that a chunkserver has a new disk, so that it does not count when the metadata version is confirmed."""
        self._confirmation.exclude(chunkserver)

    def _refuse(self, why: str) -> None:
        """Stop serving and changing the metadata for the rest of the term, unless `serve_older_metadata` is set."""
        context = self._context
        if context.state.refusal is not None:
            return
        if context.config.serve_older_metadata:
            log.warning(
                "serving outdated metadata because serve_older_metadata is set; recently written data may be lost",
                why=why,
            )
            return
        error = Unavailable(
            f"the metadata in etcd is older than the data of this cluster: {why}. Serving it would destroy data",
            where=",".join(context.config.etcd.endpoints),
            todo="Do not erase any chunkserver disk. Start etcd from the newest data directory of any member. If "
            "there is none, run `curve metadata restore --in-place`, or restore the FILE of a later backup",
        )
        log.error("the metadata in etcd is outdated; refusing to serve requests", error=str(error))
        context.state.refuse(error)

    async def recheck_rejected(self) -> None:
        """End the leadership term if the outdated metadata in etcd has been replaced, so that the new data is loaded.

        Replacing etcd's data quickly does not end the term by itself, because this leader's lease may exist in the new
        data too. The term is not simply restarted on every check, because each term raises the stamp. After more than
        KEPT_TERMS of them, the chunkservers' marks could pass for those of forgotten terms, and would be accepted.
        """
        state = self._context.state
        tables = self._context.tables
        assert tables.cluster is not None
        # The state is surrendered if a restore has taken over etcd in order to replace its contents.
        if not state.surrendered and not await state.matches_store(
            tables.cluster, CounterRecord(name=STAMP, reserved=tables.counters.get(STAMP, 0))
        ):
            state.abandon(Unavailable("the outdated metadata in etcd has been replaced"))

    # ---- Confirmation

    async def wait_confirmed(self, timeout: float) -> None:
        """Wait until enough chunkservers have confirmed that they have seen no newer metadata than etcd holds.

        Raises:
            Unavailable: That has not happened within `timeout` seconds, or the metadata was rejected as outdated.
        """
        context = self._context
        context.state.check()
        await self._confirmation.wait(timeout)
        context.state.check()
        if self._confirmation.is_confirmed:
            return
        if context.tables.restore is not None:
            raise self.restore_in_progress_error()
        witnesses, known = self._confirmation.count()
        raise Unavailable(
            "this MDS has just become leader and cannot confirm that its metadata is up to date: only "
            f"{witnesses} of {known} chunkservers have reported",
            todo="Start the chunkservers that are down",
        )

    async def request_reports(self) -> None:
        """Request an immediate heartbeat from a sample of chunkservers, because idle ones may wait several seconds."""
        known = [r.address for r in self._context.tables.chunkservers.values() if r.admin != RETIRED and r.address]
        chosen = known if len(known) <= 2 * MAX_WITNESSES else self._context.rng.sample(known, 2 * MAX_WITNESSES)

        async def one(address: str) -> None:
            # The chunkserver may be down.
            with suppress(CurveError):
                await self._transport.call(address, MessageType.REPORT, b"", _REQUEST_TIMEOUT)

        await asyncio.gather(*(one(address) for address in chosen))
