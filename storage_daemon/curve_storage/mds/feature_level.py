"""The cluster's feature level: what every daemon that takes part understands (see `curve_storage.feature_level`).

It rises when all registered chunkservers, also those that are away, and all MDSs have known a higher one for
`MdsConfig.level_after` seconds without interruption, or when an administrator says so. It never falls. Chunkservers
that do not know it are refused, and an MDS that does not know it does not lead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from curve_storage.errors import FailedPrecondition, NewerVersion, Unavailable
from curve_storage.feature_level import LEVEL, known
from curve_storage.mds.context import Core
from curve_storage.mds.health import enumerate_some
from curve_storage.mds.state.records import Counter, LevelRecord
from curve_storage.mds.view.builder import RETIRED

NAME = "level"
"""Of the scheduler that raises it."""
INTERVAL = 5.0
_STEPS = 24
"""So often the time that has passed is stored: a new leader goes on from there."""
_SECONDS, _TERM = "level_{}_seconds", "level_term"
"""Counters: the time, and the id of the term that stored it."""


class Prospect(NamedTuple):
    """next: the level that can be reached with the newest MDS; behind: who does not know it; left: seconds until it is
    raised when nobody is behind."""

    next: int
    behind: list[str]
    left: float


def check_chunkserver(core: Core, level: int, where: str) -> None:
    """Raises FailedPrecondition for one whose version is too old for this cluster."""
    cluster = core.tables.level
    if known(level) < cluster:
        raise FailedPrecondition(
            f"this chunkserver knows feature level {known(level)}, the cluster is at {cluster}",
            where=where,
            todo="Run the version of the other chunkservers, or a newer one. Its data are kept as they are",
        )


class Levels:
    """members: by name of each MDS that runs, the level it knows as it was sent; empty before they are known."""

    def __init__(self, core: Core, members: Callable[[], Mapping[str, int]]) -> None:
        self._core = core
        self._members = members
        self._counted = 0.0
        """Seconds for which nobody was behind, and …"""
        self._looked: float | None = None
        """… when that was last seen."""

    def check_own(self) -> None:
        """Raises NewerVersion: this MDS must not lead."""
        level = self._core.tables.level
        if level > LEVEL:
            raise NewerVersion(
                f"the cluster is at feature level {level}, this MDS knows up to {LEVEL}",
                where=self._core.config.name,
                todo="Run the version of the other MDSs, or a newer one",
            )

    def prospect(self) -> Prospect | None:
        """None: nothing newer than the present level is known."""
        core = self._core
        if core.tables.level >= LEVEL:
            return None
        behind = [f"MDS {name}" for name, level in sorted(self._members().items()) if known(level) < LEVEL]
        behind += [
            f"chunkserver {record.id} ({record.server})"
            for record in core.tables.chunkservers.values()
            if record.admin != RETIRED and known(record.level) < LEVEL
        ]
        return Prospect(LEVEL, behind, max(0.0, core.config.level_after - self._counted))

    def sessions_behind(self) -> int:
        """Volumes go on with clients that do not know the level; what needs the clients, too, has to ask for this."""
        level, sessions = self._core.tables.level, self._core.tables.sessions
        return sum(any(known(each.level) < level for each in of_one.values()) for of_one in sessions.values())

    @property
    def held(self) -> bool:
        return not self._core.tables.schedulers.get(NAME, self._core.config.schedulers.level)

    def note(self) -> str:
        """What a higher level waits for; empty when there is none."""
        prospect = self.prospect()
        if prospect is None:
            return ""
        if prospect.behind:
            return f"{enumerate_some(prospect.behind)} must be upgraded first"
        now = "At once: curve feature-level raise"
        if self.held:
            return f"it is held back: curve scheduler enable {NAME}. {now}"
        return f"rises in {prospect.left / 3600:.1f} h; until then the release before can come back. {now}"

    async def round(self) -> None:
        """Counts the time for which nobody was behind, and raises the level when it is enough."""
        core, now = self._core, self._core.clock.monotonic()
        prospect = self.prospect()
        if prospect is None or not self._members():
            return
        if prospect.behind:
            if self._looked is None or self._counted:
                await self._store(prospect.next, 0.0)
            self._looked, self._counted = now, 0.0
            return
        self._counted += now - self._looked if self._looked is not None else self._stored(prospect.next)
        first, self._looked = self._looked is None, now
        after = core.config.level_after
        if self._counted >= after and not self.held:
            await self._raise(prospect.next)
        elif first or after > self._counted >= core.tables.counters[_SECONDS.format(prospect.next)] + after / _STEPS:
            await self._store(prospect.next, self._counted)

    def _stored(self, level: int) -> int:
        """What the leader before has counted. After an MDS that knows of no levels it begins anew."""
        tables = self._core.tables
        terms = tables.cluster.terms if tables.cluster is not None else ()
        if len(terms) < 2 or terms[-2][0] != tables.counters.get(_TERM):
            return 0
        return tables.counters.get(_SECONDS.format(level), 0)

    async def _store(self, level: int, seconds: float) -> None:
        cluster = self._core.tables.cluster
        term = cluster.terms[-1][0] if cluster is not None and cluster.terms else 0
        await self._core.state.commit(
            Counter(name=_SECONDS.format(level), reserved=int(seconds)), Counter(name=_TERM, reserved=term)
        )

    async def raise_now(self) -> None:
        """Raises FailedPrecondition naming who is behind, Unavailable while it is not known yet which MDSs run. Nothing
        happens at the newest level."""
        prospect = self.prospect()
        if prospect is None:
            return
        if not self._members():
            raise Unavailable("this MDS does not know yet which others run", todo="Repeat it in a few seconds")
        if prospect.behind:
            raise FailedPrecondition(
                f"feature level {prospect.next} is not known to {enumerate_some(prospect.behind)}",
                todo="Upgrade them first. A chunkserver that never comes back: curve chunkserver drain ID",
            )
        await self._raise(prospect.next)

    async def _raise(self, level: int) -> None:
        await self._core.state.commit(LevelRecord(level=level))
        self._core.on_event("feature_level_raised", {"feature_level": level})
