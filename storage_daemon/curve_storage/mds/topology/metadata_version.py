"""Whether the metadata in etcd are as new as what the chunkservers have heard of.

After a restore of etcd from a backup, ids, epochs and chunk ids would be given a second time: new data would overwrite
old data, and writes would be answered "already applied" and dropped. So the MDS counts stamps: one at the beginning of
each term, and one whenever something was changed since the last. It tells a chunkserver the newest one that is durable
in etcd, as a *mark*; the chunkserver keeps it on its disk and shows it with each heartbeat. The metadata name the terms
that led to them, with the first stamp of each. A mark that is not among these is of a history that they lack.

Until enough chunkservers have shown their marks, a new leader does not answer for volumes.

When most of them have gone on with these metadata for as long as a chunkserver may be away, what any other one has seen
beyond them is given up (*settled*): the stamps jump over all of that history, and who returns from it is taken back.
A restore (`mds.restore`) does the same at its end, when it has taken from the chunkservers what the metadata lacked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from curve_storage.errors import CurveError, NoSpace, Unavailable
from curve_storage.mds.context import Core
from curve_storage.mds.copyset_rpc import Transport
from curve_storage.mds.state.records import Counter
from curve_storage.mds.view.builder import RETIRED
from curve_storage.telemetry import logs
from curve_storage.wire.messages import MessageType

STAMP = "stamp"
STAMP_INTERVAL = 2.0
"""Seconds between stamps while metadata change. What was changed since the last one before a loss is not missed."""
KEPT_TERMS = 512
WITNESSES = 32
"""So many chunkservers are enough in any cluster: each has heard of the newest stamp, unless it was away."""
PATIENCE = 1.0
"""Seconds in which all of them may answer. After that half of them are enough, after the grace period one, and none
when all have been away for so long that they are offline: new disks may join then."""
JUMP = 1 << 20
"""Stamps that a history which is given up had at most beyond the one that went on: more than three weeks of changes."""
_LOOK_AGAIN = 0.1
_ASK_TIMEOUT = 1.0

log = logs.get("mds.lineage")


class Mark(NamedTuple):
    """cluster: its id. term: random id of a term of leadership. stamp: the newest one told in it. All empty: none."""

    cluster: str = ""
    term: int = 0
    stamp: int = 0


NO_MARK = Mark()


def missing(terms: Sequence[tuple[int, int]], newest: int, mark: Mark, settled: int = 0) -> bool:
    """Whether `mark` shows a history that these metadata lack, and that was not given up.

    terms: (id, first stamp), the oldest first, at most KEPT_TERMS; newest: the last stamp of the last term; settled:
    `ClusterRecord.settled`."""
    if mark.stamp <= settled:
        return False
    for position, (term, _) in enumerate(terms):
        if term == mark.term:
            last = terms[position + 1][1] - 1 if position + 1 < len(terms) else newest
            return mark.stamp > last
    forgotten = len(terms) >= KEPT_TERMS and mark.stamp < terms[0][1]
    return not forgotten


class Lineage:
    """on_confirmed: called once in a term, when volumes begin to be answered for."""

    def __init__(self, core: Core, transport: Transport, on_confirmed: Callable[[], None]) -> None:
        self._core = core
        self._transport = transport
        self._on_confirmed = on_confirmed
        self._begun = False
        self._settled = False
        self._stamped = 0
        self.latest = 0
        """The highest stamp that anybody has shown."""
        self._heard: set[int] = set()
        self._strangers = False
        """Disks of this cluster have spoken that are not in `_heard`."""
        self._new: set[int] = set()
        """Registered in this term: they cannot have seen anything."""
        self._looked = float("-inf")
        self._confirmation = asyncio.Event()

    # ---- stamps

    async def begin(self) -> None:
        """The first stamp of this term. It waits while etcd has no space for it: then nothing can change, either."""
        try:
            await self._begin()
        except NoSpace as error:
            log.warning("this term has no stamp yet", error=str(error))

    async def _begin(self) -> None:
        cluster = self._core.tables.cluster
        assert cluster is not None
        first = self._core.tables.counters.get(STAMP, 0) + 1
        terms = (*cluster.terms, (self._core.rng.getrandbits(63) or 1, first))[-KEPT_TERMS:]
        await self._core.state.commit(
            msgspec.structs.replace(cluster, terms=terms), Counter(name=STAMP, reserved=first)
        )
        self._begun = True
        self._stamped = self._core.state.commits

    async def stamp(self) -> None:
        """A new one when something has changed."""
        state = self._core.state
        if not self._begun:
            return await self._begin()
        if not self._settled and self._may_settle():
            return await self._settle()
        if state.commits == self._stamped:
            return
        await state.commit(Counter(name=STAMP, reserved=self._core.tables.counters[STAMP] + 1))
        self._stamped = state.commits

    def _may_settle(self) -> bool:
        config = self._core.config
        if not self._confirmation.is_set():
            return False
        age = self._core.clock.monotonic() - self._core.monitor.started
        known = self._known()
        most = 2 * len(self._heard & known) > len(known)
        return most and (config.serve_older_metadata or age >= config.heartbeat.offline_after)

    async def _settle(self) -> None:
        cluster = self._core.tables.cluster
        assert cluster is not None
        settled = max(self._core.tables.counters[STAMP], self.latest) + JUMP
        await self._core.state.commit(
            msgspec.structs.replace(cluster, settled=settled), Counter(name=STAMP, reserved=settled + 1)
        )
        self._settled = True
        self._stamped = self._core.state.commits

    def mark(self) -> Mark:
        """What chunkservers are told: it is in etcd. None before the confirmation: a mark of metadata that are refused
        a moment later would speak against the newest ones."""
        cluster = self._core.tables.cluster
        assert cluster is not None
        if not (self._begun and self._confirmation.is_set()):
            return NO_MARK
        return Mark(cluster.cluster_id, cluster.terms[-1][0], self._core.tables.counters[STAMP])

    # ---- marks

    def hear(self, chunkserver: int, mark: Mark, *, witness: bool = True) -> None:
        """Takes a chunkserver's mark in. A mark of another cluster, or none, says nothing about this one. witness: it
        has shown all that it knows.

        Raises Unavailable when the metadata are refused, for this mark or an earlier one."""
        cluster = self._core.tables.cluster
        assert cluster is not None
        newest = self._core.tables.counters.get(STAMP, 0)
        if mark.term and mark.cluster == cluster.cluster_id:
            self.latest = max(self.latest, mark.stamp)
            if self._core.tables.restore is None and missing(cluster.terms, newest, mark, cluster.settled):
                self._refuse(f"chunkserver {chunkserver} has seen later changes")
        self._core.state.check()
        if witness and chunkserver not in self._heard:
            self._heard.add(chunkserver)
            self._look()

    def hear_stranger(self, address: str, mark: Mark) -> None:
        """Takes in the mark of a disk that belongs to a cluster, and that these metadata do not know."""
        mine = self._core.tables.cluster
        if mine is None or not mark.cluster:
            return
        if mark.cluster != mine.cluster_id:
            self._core.orphans[mark.cluster] = self._core.clock.monotonic()
        elif self.restored_over(mark):
            self._strangers = True
            self.latest = max(self.latest, mark.stamp)
        elif not 0 < mark.stamp <= mine.settled:
            self._strangers = True
            self._refuse(f"the disk of the chunkserver at {address} belongs to it, and they do not know that disk")
            self._core.state.check()

    def restored_over(self, mark: Mark) -> bool:
        """Whether it is of a history that a restore has given up."""
        tables = self._core.tables
        if tables.cluster is None or mark.cluster != tables.cluster.cluster_id:
            return False
        return tables.restore is not None or (bool(tables.cluster.restored_ms) and mark.stamp <= tables.cluster.settled)

    async def clusters_of_disks(self) -> set[str]:
        """Those that running chunkservers say they belong to; a new term gives them the time to say it."""
        core = self._core
        assert core.tables.cluster is not None
        while not ((mine := self._heard or self._strangers or self.latest) or core.orphans):
            if core.clock.monotonic() - core.monitor.started >= core.config.heartbeat.grace:
                break
            await asyncio.sleep(_LOOK_AGAIN)
        return {*core.orphans, *([core.tables.cluster.cluster_id] if mine else ())}

    def not_restored_yet(self) -> Unavailable:
        return Unavailable(f"the metadata are being restored: {self._core.restoring}", todo="Repeat the request")

    def welcome(self, chunkserver: int) -> None:
        """A disk that is new to every cluster: it is no witness."""
        self._new.add(chunkserver)

    def _refuse(self, why: str) -> None:
        """Nothing is served or changed in this term any more, unless the configuration wants it all the same."""
        core = self._core
        if core.state.refusal is not None:
            return
        if core.config.serve_older_metadata:
            log.warning("older metadata are served, as `serve_older_metadata` says", why=why)
            return
        error = Unavailable(
            f"the metadata in etcd are older than the data of this cluster: {why}. Serving them would destroy data",
            where=",".join(core.config.etcd.endpoints),
            todo="Keep all disks of chunkservers as they are. Give etcd back the newest data directory of any member. "
            "If there is none: curve metadata restore --in-place, or with the FILE of a later backup",
        )
        log.error("metadata refused", error=str(error))
        core.state.refuse(error)

    async def look_again(self) -> None:
        """For refused metadata: ends the term when etcd holds others by now, so that the next one reads them. A quick
        exchange of etcd's data does not end it: this leader's lease may be in the newest ones, too.

        It is no new term each time: enough of them would make the older metadata look like the newest."""
        state, tables = self._core.state, self._core.tables
        assert tables.cluster is not None
        if not state.surrendered and not await state.stored(
            tables.cluster, Counter(name=STAMP, reserved=tables.counters.get(STAMP, 0))
        ):
            state.abandon(Unavailable("etcd holds other metadata than those that were refused"))

    # ---- confirmation

    def _needed(self, known: int, waited: float) -> int:
        """How many of `known` chunkservers must have shown their marks, `waited` seconds after the beginning."""
        all_of_them, beat = min(known, WITNESSES), self._core.config.heartbeat
        if waited < PATIENCE:
            return all_of_them
        if waited < beat.grace:
            return (all_of_them + 1) // 2
        return min(known, 1) if waited < beat.offline_after else 0

    def _known(self) -> set[int]:
        servers = self._core.tables.chunkservers.values()
        return {record.id for record in servers if record.admin != RETIRED} - self._new

    def _look(self) -> None:
        if self._confirmation.is_set() or self._core.tables.restore is not None:
            return
        self._looked = self._core.clock.monotonic()
        known = self._known()
        if len(self._heard & known) >= self._needed(len(known), self._looked - self._core.monitor.started):
            self._confirmation.set()
            self._on_confirmed()

    async def confirmed(self, timeout: float) -> None:
        """Returns when enough chunkservers have shown marks that fit. Raises Unavailable after `timeout` seconds, or
        when the metadata are refused."""
        deadline = self._core.clock.monotonic() + timeout
        while True:
            self._core.state.check()
            now = self._core.clock.monotonic()
            if now - self._looked >= _LOOK_AGAIN or timeout == 0:  # one look for all who wait
                self._look()
            if self._confirmation.is_set():
                return
            if now >= deadline:
                if self._core.tables.restore is not None:
                    raise self.not_restored_yet()
                known = self._known()
                raise Unavailable(
                    f"this MDS has just taken over, and {len(self._heard & known)} of {len(known)} chunkservers have "
                    "reported: too few to know that its metadata are the newest",
                    todo="Start the chunkservers that are missing",
                )
            with suppress(TimeoutError):
                async with asyncio.timeout(min(_LOOK_AGAIN, deadline - now)):
                    await self._confirmation.wait()

    async def ask(self) -> None:
        """Has chunkservers report at once; else an idle one may be silent for some seconds."""
        known = [r.address for r in self._core.tables.chunkservers.values() if r.admin != RETIRED and r.address]
        chosen = known if len(known) <= 2 * WITNESSES else self._core.rng.sample(known, 2 * WITNESSES)

        async def one(address: str) -> None:
            with suppress(CurveError):  # it may be away, or of a version that does not know the request
                await self._transport.call(address, MessageType.REPORT, b"", _ASK_TIMEOUT)

        await asyncio.gather(*(one(address) for address in chosen))
