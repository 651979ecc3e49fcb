"""Detect metadata in etcd that is older than what the chunkservers have seen.

If etcd were restored from an old backup unnoticed, the MDS would issue volume IDs, epochs and chunk IDs a second time.
New data would overwrite old data, and writes would be dropped as duplicates.

The MDS therefore versions its metadata with a counter, the *stamp* (see `metadata_stamp`). Each chunkserver stores the
newest one on its disk in a *mark*, together with the cluster ID and the leadership term, and sends it back in every
heartbeat. This module judges those marks:

    The disk is...             Its mark...                          Result
    in the metadata            fits the history in etcd             It is a *witness* that the metadata is up to date.
    in the metadata            is from a history that etcd lacks    The MDS refuses to serve.
    unknown, of this cluster   predates a restore                   It is tolerated, and may register again.
    unknown, of this cluster   is from an abandoned history         It is tolerated.
    unknown, of this cluster   is any other                         The MDS refuses to serve.
    of another cluster                                              That cluster is noted.

A new leader does not serve volumes until it has enough witnesses (see `confirmation`). Other histories are abandoned
(*settled*) once most chunkservers have worked with this one for a while, or by a *restore*, which recovers the missing
metadata from the chunkservers. Both raise `ClusterRecord.settled` above their stamps. Nothing is refused during a
restore.

A refusal is kept in `state.refusal`, and `state.check` raises it. The *grace period* is the time that a new leader
gives the chunkservers to report.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from curve_storage.errors import CurveError, NoSpace, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import Transport
from curve_storage.mds.state.records import CounterRecord
from curve_storage.mds.topology.confirmation import MAX_WITNESSES, Confirmation
from curve_storage.mds.topology.metadata_mark import MetadataMark, NewestMarks, PoolShape, is_from_lost_history
from curve_storage.mds.topology.metadata_stamp import STAMP, StampIssuer
from curve_storage.mds.view.builder import RETIRED
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType

_POLL_INTERVAL = 0.1
_REQUEST_TIMEOUT = 1.0

log = logs.get("mds.metadata_version")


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
        self._issuer = StampIssuer(context, self._confirmation)
        self.latest = 0
        """The highest stamp that any chunkserver has reported."""
        self._marks_for_restore = NewestMarks()
        self._saw_unknown_disks = False
        """Whether a disk of this cluster that is not in the metadata has contacted the MDS."""

    # ---- Incrementing the metadata version

    async def begin(self) -> None:
        """Record the start of this leadership term in etcd, and increment the metadata version.

        If etcd is out of space, `stamp` retries later. That is safe, because no metadata can change until then.
        """
        try:
            await self._issuer.begin()
        except NoSpace as error:
            log.warning(
                "failed to record the new leadership term because etcd is out of space; will retry", error=str(error)
            )

    async def stamp(self) -> None:
        """Increment the stamp if the metadata has changed. The leader calls this periodically."""
        await self._issuer.advance(self.latest)

    def mark(self) -> MetadataMark:
        """Return the mark for chunkservers to store, which is empty until the metadata has been confirmed."""
        return self._issuer.mark()

    def latest_topology(self) -> tuple[set[int], set[int]]:
        """Return the IDs of the chunkservers and of the pools that existed when the metadata was lost.

        They come from the newest metadata versions (marks) that chunkservers have reported during a restore.
        """
        return self._marks_for_restore.chunkserver_ids(), self._marks_for_restore.pool_ids()

    def latest_pool_shapes(self) -> dict[int, PoolShape]:
        """Return the shapes of the pools by ID, from the marks of `latest_topology`."""
        return self._marks_for_restore.pool_shapes()

    def latest_removals(self) -> tuple[set[int], set[int]]:
        """Return the IDs of the retired chunkservers and of the deleted pools, from the marks of `latest_topology`."""
        return self._marks_for_restore.retired_ids(), self._marks_for_restore.deleted_pool_ids()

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
                if self._marks_for_restore.add(mark):
                    self._context.monitor.used_before_restore = self._marks_for_restore.chunkserver_ids()
            elif is_from_lost_history(cluster.terms, newest, mark, cluster.settled):
                self._refuse(f"chunkserver {chunkserver} has seen later changes")
        self._context.state.check()
        if witness:
            self._confirmation.add_witness(chunkserver)

    def check_unknown_disk(self, address: str, mark: MetadataMark) -> None:
        """Handle an initialized disk that the metadata does not list, given the metadata version `mark` stored on it.

        Raises:
            Unavailable: The metadata is outdated.
        """
        mine = self._context.tables.cluster
        if mine is None or not mark.cluster:
            return
        if mark.cluster != mine.cluster_id:
            self._foreign_clusters[mark.cluster] = self._context.clock.monotonic()
            return
        if self.predates_restore(mark):
            # The backup can lack a disk that was added later. Its stamp counts, because a restore must end with a
            # higher one than any disk has.
            self._saw_unknown_disks = True
            self.latest = max(self.latest, mark.stamp)
            return
        # The cluster has already chosen to continue without what this disk has seen, so the disk is no reason to stop.
        # A disk without any stamp cannot be dated, and so is not excused.
        is_from_abandoned_history = 0 < mark.stamp <= mine.settled
        if is_from_abandoned_history:
            return
        self._saw_unknown_disks = True
        self._refuse(f"the disk of the chunkserver at {address} belongs to this cluster, but is not in the metadata")
        self._context.state.check()

    def is_from_other_history(self, mark: MetadataMark) -> bool:
        """Return whether a mark is of another cluster, or of metadata that etcd has lost and nobody is restoring."""
        tables = self._context.tables
        if tables.cluster is None or not mark.cluster:
            return False
        if mark.cluster != tables.cluster.cluster_id:
            return True
        newest = tables.counters.get(STAMP, 0)
        return tables.restore is None and is_from_lost_history(
            tables.cluster.terms, newest, mark, tables.cluster.settled
        )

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

        These are the clusters whose disks have recently contacted this MDS while it has no pool, and so no data.
        """
        now = self._context.clock.monotonic()
        grace = self._context.config.heartbeat.grace
        if self._context.tables.pools:
            return []
        return sorted(cluster for cluster, last in self._foreign_clusters.items() if now - last < grace)

    def restore_in_progress_error(self) -> Unavailable:
        """Return the error for requests that must wait until the restore has finished."""
        return Unavailable(f"the metadata is being restored: {self._get_restore_status()}", todo="Retry the request")

    def exclude_from_confirmation(self, chunkserver: int) -> None:
        """Note that a chunkserver has a new disk, so that it does not count when the metadata version is confirmed."""
        self._confirmation.exclude(chunkserver)

    def _refuse(self, why: str) -> None:
        """Stop serving and changing the metadata for the rest of the term."""
        context = self._context
        if context.state.refusal is not None:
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
        data too. The term is not simply restarted on every check, because etcd lists only the most recent terms. After
        many restarts, the chunkservers' marks could pass for those of forgotten terms, and would be accepted.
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
