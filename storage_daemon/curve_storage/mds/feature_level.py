"""Raise the cluster's feature level once every daemon supports a higher one.

The level rises when all registered chunkservers (including offline ones) and all MDSs have supported the higher level
for `MdsConfig.feature_level_delay` seconds without interruption, or when an administrator requests it. It never
decreases. A chunkserver that does not support the level is rejected, and an MDS that does not support it cannot lead.
See `curve_storage.feature_level` for what each level enables.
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
"""The name of the scheduler that raises the level."""
INTERVAL = 5.0
_STEPS = 24
"""How many times during the delay the elapsed time is stored, so that a new leader can continue from it."""
_SECONDS, _TERM = "level_{}_seconds", "level_term"
"""The names of the counters that store the elapsed time and the ID of the term that stored it."""


class Prospect(NamedTuple):
    """A feature level to which the cluster could be raised.

    Attributes:
        next: The highest level that this MDS supports.
        behind: The daemons that do not support it.
        left: Seconds until the level is raised, provided that `behind` is empty.
    """

    next: int
    behind: list[str]
    left: float


def check_chunkserver(core: Core, level: int, where: str) -> None:
    """Raise FailedPrecondition if a chunkserver does not support the cluster's feature level."""
    cluster = core.tables.level
    if known(level) < cluster:
        raise FailedPrecondition(
            f"this chunkserver supports only feature level {known(level)}, but the cluster is at level {cluster}",
            where=where,
            todo="Upgrade it to at least the version of the other chunkservers. Its data is not modified",
        )


class Levels:
    """Tracks which daemons support the next feature level, and raises the level when it is due.

    `members` returns the level that each running MDS advertises, by name. It is empty until the MDSs are known.
    """

    def __init__(self, core: Core, members: Callable[[], Mapping[str, int]]) -> None:
        self._core = core
        self._members = members
        self._counted = 0.0
        """Seconds for which all daemons have supported the next level."""
        self._looked: float | None = None
        """When that was last checked, in monotonic seconds."""

    def check_own(self) -> None:
        """Raise NewerVersion if this MDS does not support the cluster's level and therefore must not lead."""
        level = self._core.tables.level
        if level > LEVEL:
            raise NewerVersion(
                f"the cluster is at feature level {level}, but this MDS supports only up to level {LEVEL}",
                where=self._core.config.name,
                todo="Upgrade this MDS to at least the version of the others",
            )

    def prospect(self) -> Prospect | None:
        """Return the pending increase of the level, or None if this MDS supports no higher level."""
        core = self._core
        if core.tables.level >= LEVEL:
            return None
        behind = [f"MDS {name}" for name, level in sorted(self._members().items()) if known(level) < LEVEL]
        behind += [
            f"chunkserver {record.id} ({record.server})"
            for record in core.tables.chunkservers.values()
            if record.admin != RETIRED and known(record.level) < LEVEL
        ]
        return Prospect(LEVEL, behind, max(0.0, core.config.feature_level_delay - self._counted))

    def sessions_behind(self) -> int:
        """Return the number of volumes that are open in a client that does not support the cluster's level.

        Such clients keep working, so a feature that also needs client support must check this number.
        """
        level, sessions = self._core.tables.level, self._core.tables.sessions
        return sum(any(known(each.level) < level for each in of_one.values()) for of_one in sessions.values())

    @property
    def held(self) -> bool:
        return not self._core.tables.schedulers.get(NAME, self._core.config.schedulers.level)

    def note(self) -> str:
        """Describe what the next level is waiting for, or return "" if there is no higher level."""
        prospect = self.prospect()
        if prospect is None:
            return ""
        if prospect.behind:
            return f"{enumerate_some(prospect.behind)} must be upgraded first"
        now = "To raise it now: curve feature-level raise"
        if self.held:
            return f"the automatic increase is disabled; to enable it: curve scheduler enable {NAME}. {now}"
        return (
            f"rises in {prospect.left / 3600:.1f} h; until then a rollback to the previous release is possible. {now}"
        )

    async def round(self) -> None:
        """Update the time for which all daemons have supported the next level, and raise the level when it is due."""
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
        after = core.config.feature_level_delay
        if self._counted >= after and not self.held:
            await self._raise(prospect.next)
        elif first or after > self._counted >= core.tables.counters[_SECONDS.format(prospect.next)] + after / _STEPS:
            await self._store(prospect.next, self._counted)

    def _stored(self, level: int) -> int:
        """Return the seconds that the previous leader counted, or 0 if that leader did not track feature levels."""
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
        """Raise the level immediately. Do nothing if it is already the highest that this MDS supports.

        Raises:
            FailedPrecondition: Some daemons do not support the next level.
            Unavailable: The running MDSs are not known yet.
        """
        prospect = self.prospect()
        if prospect is None:
            return
        if not self._members():
            raise Unavailable(
                "cannot raise the feature level: this MDS has not discovered the other MDSs yet",
                todo="Retry in a few seconds",
            )
        if prospect.behind:
            raise FailedPrecondition(
                f"feature level {prospect.next} is not supported by {enumerate_some(prospect.behind)}",
                todo="Upgrade them first. If a chunkserver is permanently gone: curve chunkserver drain ID",
            )
        await self._raise(prospect.next)

    async def raise_for_first_pool(self) -> None:
        """Raise the level of a cluster that has just got its first pool, unless a daemon is too old for that.

        Such a cluster has no data to roll back, and its volumes should be isolated from each other from the start.
        """
        upgrade = self.prospect()
        if upgrade is not None and self._members() and not upgrade.behind and not self.held:
            await self._raise(upgrade.next)

    async def _raise(self, level: int) -> None:
        await self._core.state.commit(LevelRecord(level=level))
        self._core.on_event("feature_level_raised", {"feature_level": level})
