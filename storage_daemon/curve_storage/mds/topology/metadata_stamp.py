"""Issue the version numbers (*stamps*) of the MDS metadata during one leadership term.

Each chunkserver stores the newest stamp on its disk in a *mark*, and reports that in its heartbeats. By the marks,
`metadata_version` detects that etcd has lost changes. It also calls `advance` periodically, which raises the stamp on
three occasions:

    The term begins.                      By 1, and the term is added to `ClusterRecord.terms`.
    The metadata has changed.             By 1, at most every STAMP_INTERVAL.
    Most chunkservers have accepted it.   By STAMP_JUMP, once in each term.

A *history* is a sequence of terms with their stamps. If etcd is set back from stamp 120 to 100, the stamps 101 to 120
belong to a lost history, and a chunkserver that reports one of them makes the MDS refuse to serve. But all chunkservers
that saw them may be down. Once most have accepted the present history, the jump therefore *settles* the metadata, which
abandons all other histories. Marks up to `ClusterRecord.settled` are no longer checked, so those chunkservers can
return.
"""

import msgspec

from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import CounterRecord
from curve_storage.mds.topology.confirmation import Confirmation
from curve_storage.mds.topology.metadata_mark import KEPT_TERMS, NO_MARK, MetadataMark, PoolShape, to_bitmap
from curve_storage.mds.view.builder import RETIRED

STAMP = "stamp"
"""The name of the etcd counter that holds the version number of the metadata, which is called the stamp.

The counter's field `reserved` is simply the current stamp.
"""
STAMP_INTERVAL = 2.0
"""Seconds between increments of the metadata version while the metadata changes.

If etcd loses only changes that were made after the last increment, that is not detected.
"""
STAMP_JUMP = 1 << 20
"""How far the metadata version jumps in order to exceed every version that lost metadata may have reached.

This covers more than three weeks of continuous changes.
"""


class StampIssuer:
    """Raises the stamp in etcd. `confirmation` tells which chunkservers have accepted the metadata as up to date."""

    def __init__(self, context: MdsContext, confirmation: Confirmation) -> None:
        self._context = context
        self._confirmation = confirmation
        self._begun = False
        self._settled = False
        self._mark = NO_MARK
        # `state.commits` counts the changes of the metadata. These are its values when the stamp was last raised, and
        # when `_mark` was computed.
        self._commits_at_stamp = 0
        self._commits_at_mark = -1

    async def begin(self) -> None:
        """Add this leadership term to the list in etcd, with a random ID and its first stamp."""
        cluster = self._context.tables.cluster
        assert cluster is not None
        first = self._context.tables.counters.get(STAMP, 0) + 1
        term_id = self._context.rng.getrandbits(63) or 1
        terms = (*cluster.terms, (term_id, first))[-KEPT_TERMS:]
        await self._context.state.commit(
            msgspec.structs.replace(cluster, terms=terms), CounterRecord(name=STAMP, reserved=first)
        )
        self._begun = True
        self._commits_at_stamp = self._context.state.commits

    async def advance(self, highest_reported: int) -> None:
        """Raise the stamp if that is due. `highest_reported` is the highest one that a chunkserver has seen."""
        state = self._context.state
        if not self._begun:
            return await self.begin()
        if not self._settled and self._may_settle():
            return await self._settle(highest_reported)
        if state.commits == self._commits_at_stamp:
            return
        await state.commit(CounterRecord(name=STAMP, reserved=self._context.tables.counters[STAMP] + 1))
        self._commits_at_stamp = state.commits

    def _may_settle(self) -> bool:
        """Return whether to abandon all other histories now. This happens at most once in each term.

        The MDS cannot know whether such a history exists, because only chunkservers that are down may have seen it. It
        therefore waits until those count as offline, and requires a majority to have accepted this one.
        """
        if not self._confirmation.is_confirmed:
            return False
        term_age = self._context.clock.monotonic() - self._context.monitor.started
        # A witness is a chunkserver that has presented a matching mark in this term.
        witnesses, known = self._confirmation.count()
        has_majority = 2 * witnesses > known
        return has_majority and term_age >= self._context.config.heartbeat.offline_after

    async def _settle(self, highest_reported: int) -> None:
        """Declare this metadata authoritative, by raising its version above any that lost metadata may have reached.

        From then on, a chunkserver that returns with a version from lost metadata no longer stops the MDS from serving.
        """
        cluster = self._context.tables.cluster
        assert cluster is not None
        settled = max(self._context.tables.counters[STAMP], highest_reported) + STAMP_JUMP
        await self._context.state.commit(
            msgspec.structs.replace(cluster, settled=settled), CounterRecord(name=STAMP, reserved=settled + 1)
        )
        self._settled = True
        self._commits_at_stamp = self._context.state.commits

    def mark(self) -> MetadataMark:
        """Return the current metadata version, for chunkservers to store on their disks.

        The version is already durable in etcd. It consists of the cluster ID, the term's ID and the stamp. The mark
        also has bitmaps of the IDs of the chunkservers and pools that exist, and of those that were removed on purpose.

        The result is empty until enough chunkservers have confirmed that the metadata is up to date. If they stored a
        version of metadata that is rejected a moment later, it would make the newest metadata look outdated.
        """
        state = self._context.state
        tables = self._context.tables
        assert tables.cluster is not None
        if not (self._begun and self._confirmation.is_confirmed):
            return NO_MARK
        if self._commits_at_mark != state.commits:
            in_use = {record.id for record in tables.chunkservers.values() if record.admin != RETIRED}
            retired = tables.chunkservers.keys() - in_use - tables.lost
            version = tables.cluster.cluster_id, tables.cluster.terms[-1][0], tables.counters[STAMP]
            counts = tables.count_all_copysets()
            self._mark = MetadataMark(
                *version,
                chunkservers=to_bitmap(in_use),
                pools=to_bitmap(tables.pools),
                retired=to_bitmap(retired),
                deleted_pools=to_bitmap(tables.deleted_pools),
                shapes=tuple(
                    PoolShape(id=pool.id, replicas=pool.replicas, zones=pool.zones, copysets=counts[pool.id])
                    for _, pool in sorted(tables.pools.items())
                    if not pool.is_local
                ),
            )
            self._commits_at_mark = state.commits
        return self._mark
