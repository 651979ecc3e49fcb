"""Print the figures of a case next to their goals."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from time import monotonic

from testkit.playground.proc_stats import machine_busy


@dataclass(frozen=True)
class Figure:
    """One result. `met` is None if it has no goal."""

    name: str
    value: float | bool
    unit: str
    goal: str
    met: bool | None


class Report:
    """Collects the figures of one case, and prints each as soon as it is known."""

    def __init__(self) -> None:
        self.figures: list[Figure] = []

    def figure(
        self, name: str, value: float, unit: str = "", *, at_most: float | None = None, at_least: float | None = None
    ) -> None:
        """Record a measurement. Its goal, if it has one, is in the same unit."""
        goal = ""
        met = None
        if at_most is not None:
            goal = f"at most {at_most:g} {unit}"
            met = value <= at_most
        elif at_least is not None:
            goal = f"at least {at_least:g} {unit}"
            met = value >= at_least
        shown = f"{value:,}" if isinstance(value, int) else f"{value:,.3f}"
        self._add(Figure(name, value, unit, goal.strip(), met), shown)

    def check(self, name: str, holds: bool) -> None:
        """Record whether a statement that must be true is true."""
        self._add(Figure(name, holds, "", "yes", holds), "yes" if holds else "no")

    @contextmanager
    def timed(self, name: str, *, at_most: float | None = None) -> Iterator[None]:
        """Record the seconds that a block takes, and the CPU time that the whole machine uses meanwhile."""
        began = monotonic()
        busy = machine_busy()
        yield
        self.figure(name, monotonic() - began, "s", at_most=at_most)
        self.figure(f"{name}: CPU time of the machine", machine_busy() - busy, "s")

    @property
    def missed(self) -> list[Figure]:
        return [figure for figure in self.figures if figure.met is False]

    def _add(self, figure: Figure, shown: str) -> None:
        self.figures.append(figure)
        verdict = "" if figure.met is None else f"goal: {figure.goal}, {'met' if figure.met else 'MISSED'}"
        print(f"  {figure.name:68} {shown:>12} {figure.unit:8} {verdict}".rstrip(), flush=True)
