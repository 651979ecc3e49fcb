"""Performance goals for the two-core reference machine, and their evaluation."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Goal:
    """The acceptable and the target value of a measurement, in that measurement's unit."""

    acceptable: float
    aim: float


GOALS = {
    "write_4k_qd1": Goal(2_000, 3_000),
    "write_4k_qd32": Goal(20_000, 30_000),
    "read_4k_qd1": Goal(8_000, 10_000),
    "read_4k_qd32": Goal(40_000, 60_000),
    "mix_4k_qd16": Goal(15_000, 25_000),
    "write_1m_qd4": Goal(500, 700),
    "read_1m_qd4": Goal(1_500, 2_000),
}
# The throughput of a loop device over FUSE as a fraction of the same job over NBD.
FUSE_OF_NBD = Goal(0.7, 0.9)


def verdict(goal: Goal | None, value: float | None) -> str:
    """Rate a value where higher is better as "aim", "met" or "missed", or "" if there is nothing to compare."""
    if goal is None or value is None:
        return ""
    if value >= goal.aim:
        return "aim"
    return "met" if value >= goal.acceptable else "missed"


def verdict_for_upper_limit(goal: Goal, value: float) -> str:
    """Rate a value where lower is better as "aim", "met" or "missed"."""
    if value <= goal.aim:
        return "aim"
    return "met" if value <= goal.acceptable else "missed"


def format_compact(value: float) -> str:
    """Format a number compactly, such as 2000 as "2k"."""
    return f"{value / 1000:g}k" if value >= 1000 else f"{value:g}"
