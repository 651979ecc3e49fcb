"""Raise the cluster's feature level once every daemon supports a higher one.

The feature level determines which formats and commands the daemons may use. `LEVEL` is the highest one that this
version supports, and `tables.level` is that of the cluster. After an upgrade, the former can be higher.

The cluster's level then rises when all registered chunkservers (including offline ones) and all MDSs have supported
`LEVEL` for a whole *delay* (see `feature_level_delay`), or when an administrator requests it. It never decreases. A
chunkserver that does not support the level is rejected, and an MDS that does not support it cannot lead.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from curve_storage.errors import FailedPrecondition, NewerVersion, Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.feature_level_delay import FeatureLevelDelay
from curve_storage.mds.health_checks.reason import join_truncated
from curve_storage.mds.state.records import LevelRecord
from curve_storage.mds.view.builder import RETIRED
from curve_storage.model.feature_level import LEVEL

NAME = "level"
"""The name of the scheduler that raises the level."""
INTERVAL = 5.0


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
    """

    def __init__(self, context: MdsContext, members: Callable[[], Mapping[str, int]]) -> None:
        self._context = context
        self._members = members
        self._delay = FeatureLevelDelay(context)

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
        return PendingLevel(next=LEVEL, behind=behind, left=self._delay.seconds_left)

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
        # A lost local disk cannot be upgraded. If there is one, `suggest_rescue` tells how to declare it lost.
        if pending.behind:
            return f"{join_truncated(pending.behind)} must be upgraded first{self._context.suggest_rescue()}"
        now = "To raise it now: curve feature-level raise"
        if self.is_disabled:
            return f"the automatic increase is disabled; to enable it: curve scheduler enable {NAME}. {now}"
        return f"rises in {pending.left / 3600:.1f} h; until then a rollback to the previous release is possible. {now}"

    async def run_once(self) -> None:
        """Count the delay while all daemons support the next level, and raise the level when the delay is over."""
        now = self._context.clock.monotonic()
        pending = self.pending_level()
        if pending is None or not self._members():
            return
        if pending.behind:
            await self._delay.restart(pending.next, now)
            return

        is_first_check = not self._delay.is_counting
        self._delay.advance(pending.next, now)
        if self._delay.is_over and not self.is_disabled:
            await self._raise(pending.next)
        # The next leader continues the delay only if this one has saved it, so that is also done at the start.
        elif is_first_check or self._delay.is_save_due(pending.next):
            await self._delay.save(pending.next)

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
                + self._context.suggest_rescue(),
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
