"""Raise the cluster's feature level once every daemon supports a higher one.

The level rises when all registered chunkservers (including offline ones) and all MDSs have supported the higher level
for `MdsConfig.feature_level_delay` seconds without interruption, or when an administrator requests it. It never
decreases. A chunkserver that does not support the level is rejected, and an MDS that does not support it cannot lead.

The delay is the time in which an upgrade can still be rolled back. It is usually longer than a leadership term, so the
elapsed part is saved in etcd, in counter records that serve as plain numbers here. A new leader continues from the
saved time only if the term just before its own has saved it. A leader in between that saved nothing may have run an
older version, which interrupts the delay. `LEVEL` is the highest level that this version supports.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from curve_storage.errors import FailedPrecondition, NewerVersion, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.health_checks.reason import join_truncated
from curve_storage.mds.state.records import CounterRecord, LevelRecord
from curve_storage.mds.view.builder import RETIRED
from curve_storage.model.feature_level import LEVEL

NAME = "level"
"""The name of the scheduler that raises the level."""
INTERVAL = 5.0
_CHECKPOINTS = 24
"""How many times during `feature_level_delay` the elapsed time is saved in etcd, for the next MDS leader."""
_SECONDS = "level_{}_seconds"
"""The name of the etcd counter that holds the elapsed part of the delay before a level."""
_TERM = "level_term"
"""The name of the etcd counter that holds the ID of the leadership term that has saved it."""


class PendingLevel(NamedTuple):
    """A feature level to which the cluster could be raised.

    Attributes:
        next: The highest level that this MDS supports.
        behind: The daemons that do not support it.
        left: Seconds until the level is raised, provided that `behind` is empty.
    """

    next: int
    behind: list[str]
    left: float


def check_chunkserver(context: MdsContext, level: int, where: str) -> None:
    """Raise FailedPrecondition if a chunkserver does not support the cluster's feature level."""
    cluster = context.tables.level
    if level < cluster:
        raise FailedPrecondition(
            f"this chunkserver supports only feature level {level}, but the cluster is at level {cluster}",
            where=where,
            todo="Upgrade it to at least the version of the other chunkservers. Its data is not modified",
        )


class FeatureLevelManager:
    """Tracks which daemons support the next feature level, and raises the level when it is due.

    `members` returns the level that each running MDS advertises, by name. It is empty until the MDSs are known.
    Each leadership term has its own instance, so `_checked_at` is None at the first check of a term.
    """

    def __init__(self, context: MdsContext, members: Callable[[], Mapping[str, int]]) -> None:
        self._context = context
        self._members = members
        self._elapsed = 0.0
        """Seconds for which all daemons have supported the next level."""
        self._checked_at: float | None = None
        """When the daemons' support for the next level was last checked, in monotonic seconds."""

    def check_supported(self) -> None:
        """Raise NewerVersion if this MDS does not support the cluster's level and therefore must not lead."""
        level = self._context.tables.level
        if level > LEVEL:
            raise NewerVersion(
                f"the cluster is at feature level {level}, but this MDS supports only up to level {LEVEL}",
                where=self._context.config.name,
                todo="Upgrade this MDS to at least the version of the others",
            )

    def pending_level(self) -> PendingLevel | None:
        """Return the pending increase of the level, or None if this MDS supports no higher level."""
        context = self._context
        if context.tables.level >= LEVEL:
            return None
        behind = [f"MDS {name}" for name, level in sorted(self._members().items()) if level < LEVEL]
        behind += [
            f"chunkserver {record.id} ({record.server})"
            for record in context.tables.chunkservers.values()
            if record.admin != RETIRED and record.level < LEVEL
        ]
        return PendingLevel(LEVEL, behind, max(0.0, context.config.feature_level_delay - self._elapsed))

    @property
    def is_disabled(self) -> bool:
        return not self._context.tables.schedulers.get(NAME, self._context.config.schedulers.level)

    def note(self) -> str:
        """Describe for an administrator when the feature level will rise, or what prevents that.

        Return "" if the cluster is already at the highest level that this MDS supports.
        """
        pending = self.pending_level()
        if pending is None:
            return ""
        if pending.behind:
            return f"{join_truncated(pending.behind)} must be upgraded first{self._context.suggest_abandoning()}"
        now = "To raise it now: curve feature-level raise"
        if self.is_disabled:
            return f"the automatic increase is disabled; to enable it: curve scheduler enable {NAME}. {now}"
        return f"rises in {pending.left / 3600:.1f} h; until then a rollback to the previous release is possible. {now}"

    async def run_once(self) -> None:
        """Update the time for which all daemons have supported the next level, and raise the level when it is due."""
        context = self._context
        now = self._context.clock.monotonic()
        pending = self.pending_level()
        if pending is None or not self._members():
            return
        if pending.behind:
            # The delay starts again. etcd is written only if it may still hold an elapsed time.
            if self._checked_at is None or self._elapsed:
                await self._store(pending.next, 0.0)
            self._checked_at = now
            self._elapsed = 0.0
            return
        is_first_check = self._checked_at is None
        if self._checked_at is None:
            self._elapsed += self._stored(pending.next)
        else:
            self._elapsed += now - self._checked_at
        self._checked_at = now
        if self._elapsed >= context.config.feature_level_delay and not self.is_disabled:
            await self._raise(pending.next)
        elif is_first_check or self._is_checkpoint_due(pending.next):
            # The first check saves the time under this term's ID, so that the next leader accepts it even if this term
            # ends before a checkpoint is due.
            await self._store(pending.next, self._elapsed)

    def _is_checkpoint_due(self, level: int) -> bool:
        """Return whether the delay is still running, and enough of it has elapsed since it was last saved in etcd."""
        delay = self._context.config.feature_level_delay
        counters = self._context.tables.counters
        return delay > self._elapsed >= counters[_SECONDS.format(level)] + delay / _CHECKPOINTS

    def _stored(self, level: int) -> int:
        """Return the seconds of `feature_level_delay` that had elapsed under the previous MDS leader.

        The result is 0 if that leader ran a version that does not support `level`.
        """
        tables = self._context.tables
        terms = tables.cluster.terms if tables.cluster is not None else ()
        # `terms` has (ID, first version) pairs, and ends with the present term. The one before must have saved the
        # time.
        if len(terms) < 2 or terms[-2][0] != tables.counters.get(_TERM):
            return 0
        return tables.counters.get(_SECONDS.format(level), 0)

    async def _store(self, level: int, seconds: float) -> None:
        """Save the elapsed time and this term's ID. `reserved` is just the name of a counter record's value."""
        cluster = self._context.tables.cluster
        term = cluster.terms[-1][0] if cluster is not None and cluster.terms else 0
        await self._context.state.commit(
            CounterRecord(name=_SECONDS.format(level), reserved=int(seconds)), CounterRecord(name=_TERM, reserved=term)
        )

    async def raise_now(self) -> None:
        """Raise the level immediately. Do nothing if it is already the highest that this MDS supports.

        Raises:
            FailedPrecondition: Some daemons do not support the next level.
            Unavailable: The running MDSs are not known yet.
        """
        pending = self.pending_level()
        if pending is None:
            return
        if not self._members():
            raise Unavailable(
                "cannot raise the feature level: this MDS has not discovered the other MDSs yet",
                todo="Retry in a few seconds",
            )
        if pending.behind:
            raise FailedPrecondition(
                f"feature level {pending.next} is not supported by {join_truncated(pending.behind)}",
                todo="Upgrade them first. If a chunkserver is permanently gone: curve chunkserver drain ID"
                + self._context.suggest_abandoning(),
            )
        await self._raise(pending.next)

    async def raise_for_first_pool(self) -> None:
        """Raise the level of a cluster that has just got its first pool, unless a daemon is too old for that.

        Such a cluster has no data to roll back, so all features can be used from the start.
        """
        upgrade = self.pending_level()
        if upgrade is not None and self._members() and not upgrade.behind and not self.is_disabled:
            await self._raise(upgrade.next)

    async def _raise(self, level: int) -> None:
        await self._context.state.commit(LevelRecord(level=level))
        self._context.on_event("feature_level_raised", {"feature_level": level})
