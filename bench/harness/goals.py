"""Performance goals and their evaluation. `comparison` has the goals that refer to an earlier commit."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Goal:
    """The acceptable and the target value of a measurement, in that measurement's unit."""

    acceptable: float
    aim: float


# The throughput of a volume as a fraction of the same job on the minimal three-way replicator.
OF_BASELINE = Goal(0.7, 0.9)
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
