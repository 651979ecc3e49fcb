"""Count the delay before the feature level rises, across changes of the MDS leader.

The delay (`MdsConfig.feature_level_delay`, a day by default) is the time in which an upgrade can still be rolled back.
It runs only while all daemons support the next level, and starts again if one does not.

The MDS leader can change during that time, so each leader saves the elapsed seconds in etcd, together with the ID of
its leadership *term*. The next leader continues from them only if they were saved in the term just before its own:

    Term  The leader...          Its delay begins at
    A     saves 5 h              0
    B     saves 8 h              5 h, which A has saved
    C     saves nothing          (not known)
    D     saves 1 h              0, because C may have run an older version
"""

from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import CounterRecord

_SAVES_PER_DELAY = 24

# The names of two counter records, which serve as plain numbers here. The number is in their field `reserved`.
_SAVED_SECONDS = "level_{}_seconds"
_SAVING_TERM = "level_term"


class FeatureLevelDelay:
    """The delay as one leadership term counts it. In the methods, `level` is the next level, and `now` is monotonic."""

    def __init__(self, context: MdsContext) -> None:
        self._context = context
        self._elapsed = 0.0
        self._counted_until: float | None = None

    @property
    def is_counting(self) -> bool:
        """Whether `advance` or `restart` has been called in this term."""
        return self._counted_until is not None

    @property
    def is_over(self) -> bool:
        return self._elapsed >= self._context.config.feature_level_delay

    @property
    def seconds_left(self) -> float:
        return max(0.0, self._context.config.feature_level_delay - self._elapsed)

    def advance(self, level: int, now: float) -> None:
        """Add the time since the last call or, at the first call, the time that the previous leader has saved."""
        if self._counted_until is None:
            self._elapsed += self._saved_by_previous_term(level)
        else:
            self._elapsed += now - self._counted_until
        self._counted_until = now

    async def restart(self, level: int, now: float) -> None:
        """Begin the delay again."""
        # This is called at every check while a daemon lacks the level, so etcd is written only if there may be time to
        # erase: that of an earlier leader at this term's first call, or what this term has counted.
        may_have_saved_time = not self.is_counting or self._elapsed > 0
        if may_have_saved_time:
            await self._store(level, 0)
        self._counted_until = now
        self._elapsed = 0.0

    def is_save_due(self, level: int) -> bool:
        """Return whether the delay is still running, and has advanced enough since this term last saved it.

        This term must have stored the seconds of `level` before, with `save` or `restart`.
        """
        if self.is_over:
            return False
        saved = self._context.tables.counters[_SAVED_SECONDS.format(level)]
        return self._elapsed >= saved + self._context.config.feature_level_delay / _SAVES_PER_DELAY

    async def save(self, level: int) -> None:
        await self._store(level, int(self._elapsed))

    async def _store(self, level: int, seconds: int) -> None:
        terms = self._term_ids()
        await self._context.state.commit(
            CounterRecord(name=_SAVED_SECONDS.format(level), reserved=seconds),
            CounterRecord(name=_SAVING_TERM, reserved=terms[-1] if terms else 0),
        )

    def _saved_by_previous_term(self, level: int) -> int:
        counters = self._context.tables.counters
        earlier_terms = self._term_ids()[:-1]
        if earlier_terms and earlier_terms[-1] == counters.get(_SAVING_TERM):
            return counters.get(_SAVED_SECONDS.format(level), 0)
        return 0

    def _term_ids(self) -> list[int]:
        """Return the IDs of the recent leadership terms, with the present one last."""
        cluster = self._context.tables.cluster
        return [term for term, _first_version in cluster.terms] if cluster is not None else []
