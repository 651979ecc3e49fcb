"""The measurements of several systems over several rounds, the goals of the data path, and the tables of both."""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from rich.table import Table

from bench.harness import output, two_mount_jobs, volume_jobs
from bench.harness.steps import CPU_KINDS, PROCESS_KINDS, Step, busiest
from bench.harness.volume_jobs import title

BASELINE_COMMIT = "cfbd9cc0"
"""The commit with which the goals compare the working tree."""
NO_LOSS = 0.95
"""The lowest rate relative to the baseline for a step that has no higher goal."""
MULTICORE_PROCESSES = 4
"""The processes for each disk of the system `curve-multicore`."""
_SPEEDUPS = {
    title("write_4k_qd1"): 1.3,
    volume_jobs.PGBENCH: 1.2,
    volume_jobs.NEW_WRITES: 1.5,
    volume_jobs.FIRST_OVERWRITES: 1.5,
    title("write_1m_qd4"): 1.5,
    title("read_1m_qd4"): 2.0,
    title("read_4k_qd1"): 1.3,
    two_mount_jobs.ONE_WRITER: 1.6,
    two_mount_jobs.FOUR_WRITERS: 1.6,
    two_mount_jobs.WARM_GIT_STATUS: 1.5,
    two_mount_jobs.SQLITE_COMMITS: 1.2,
    **dict.fromkeys(two_mount_jobs.LOADER_EPOCHS, 1.5),
}
_LARGE_FILE_WRITES = (two_mount_jobs.ONE_WRITER, two_mount_jobs.FOUR_WRITERS)


@dataclass
class Row:
    """A step and its measurements (see `Meter.measure`), by system and round."""

    step: Step
    rounds: dict[str, list[dict[str, float]]] = field(default_factory=dict)

    def medians(self, system: str) -> dict[str, float]:
        rounds = self.rounds.get(system)
        return {key: statistics.median(each[key] for each in rounds) for key in rounds[0]} if rounds else {}


Rows = Mapping[str, Row]
"""The rows of a run, by the titles of their steps."""


@dataclass(frozen=True)
class Figure:
    """A measurement of one step on one system. With several `keys`, it is the largest of those measurements."""

    step: str
    system: str = "curve"
    keys: tuple[str, ...] = ("rate",)

    def values(self, rows: Rows) -> list[float]:
        """Return the value in each round, or nothing if the run did not include this step and system."""
        rounds = rows[self.step].rounds.get(self.system, []) if self.step in rows else []
        return [max(each[key] for key in self.keys) for each in rounds]


def ratios(rows: Rows, figure: Figure, reference: Figure) -> list[float]:
    """Return `figure` divided by `reference` in each round."""
    return [ours / theirs for ours, theirs in zip(figure.values(rows), reference.values(rows), strict=False)]


def interval(values: Sequence[float]) -> tuple[float, float]:
    """Return the approximate 95% confidence interval of the median (sign test), or the full range of few values."""
    ordered = sorted(values)
    outside = max(0, int((len(values) - 1.96 * math.sqrt(len(values))) / 2) - 1)
    return ordered[outside], ordered[-1 - outside]


@dataclass(frozen=True)
class RatioGoal:
    """A limit for the median of `figure` divided by `reference`. It is a lower limit unless `at_most` is set."""

    name: str
    figure: Figure
    reference: Figure
    limit: float
    at_most: bool = False

    def is_met(self, ratio: float) -> bool:
        return ratio <= self.limit if self.at_most else ratio >= self.limit


def goals(rows: Rows) -> Iterator[RatioGoal]:
    """Yield all goals in the order of the report, including those that the run has not measured."""
    # Run alone, the baseline shows how far it was from the goals that compare a system with itself.
    own = "curve" if any("curve" in row.rounds for row in rows.values()) else "baseline"
    for large, small in (
        (volume_jobs.LARGE_AREA_WRITES, volume_jobs.SMALL_AREA_WRITES),
        (title("read_4k_qd32"), volume_jobs.SMALL_AREA_READS),
    ):
        yield RatioGoal("Large area / small area", Figure(large, own), Figure(small, own), 0.8)
    for step, speedup in _SPEEDUPS.items():
        yield RatioGoal("Rate / baseline", Figure(step), Figure(step, "baseline"), speedup)
    for step in _LARGE_FILE_WRITES:
        yield RatioGoal("Without encryption / baseline", Figure(step, "curve-cleartext"), Figure(step, "baseline"), 3.0)
    for key in volume_jobs.TEN_VOLUME_KEYS:
        ten, one = Figure(title(key, "ten volumes"), own), Figure(title(key, "one of ten"), own)
        yield RatioGoal("Ten volumes / one", ten, one, 0.85)
    yield from _busiest_thread_goals()
    for step in (step for step in rows if step not in _SPEEDUPS):
        yield RatioGoal("Rate / baseline", Figure(step), Figure(step, "baseline"), NO_LOSS)
    for step, row in rows.items():
        share = 0.7 if row.step.is_large else 0.6
        yield RatioGoal("Encrypted files / plain", Figure(step, "curve-encrypted"), Figure(step), share)


def _busiest_thread_goals() -> Iterator[RatioGoal]:
    """Yield the goals for the thread that limits a volume, a disk and a file store on a machine with enough cores.

    Each of the three disks stores every MiB, and with ten volumes each leads a part of the copysets. The mounts do not
    limit a file store, because each node has its own. With one process, a disk's thread handles every MiB, so these
    goals are for the setting that a server with enough cores would have.
    """
    for what, step, kinds, limit in (
        ("volume", volume_jobs.NEW_WRITES, ("data process", "chunkservers"), 1 / 3),
        ("disk", title("write_1m_qd4", "ten volumes"), ("chunkservers",), 1 / 4),
        ("file store", two_mount_jobs.FOUR_WRITERS, ("object server", "chunkservers", "metaservers"), 1 / 4),
    ):
        keys = tuple(map(busiest, kinds))
        ours, theirs = Figure(step, "curve-multicore", keys), Figure(step, "baseline", keys)
        name = f"Busiest thread of one {what}, {MULTICORE_PROCESSES} processes per disk / baseline"
        yield RatioGoal(name, ours, theirs, limit, at_most=True)


def goals_table(rows: Rows) -> Table:
    """Return each goal that the run has measured, with its median, its range over the rounds and its verdict."""
    table = output.columns(("GOALS", "JOB", "MEDIAN", "RANGE", "GOAL", ""), left=("GOALS", "JOB", ""))
    for goal in goals(rows):
        if values := ratios(rows, goal.figure, goal.reference):
            median = statistics.median(values)
            table.add_row(
                goal.name,
                goal.figure.step,
                f"{median:.2f}",
                f"{min(values):.2f}-{max(values):.2f}",
                f"{'≤' if goal.at_most else '≥'} {goal.limit:.2f}",
                "met" if goal.is_met(median) else "MISSED",
            )
    return table


def rates_table(rows: Rows, systems: Sequence[str]) -> Table:
    """Return the median rates, and with a baseline the median of the ratios and its confidence interval."""
    is_compared = {"curve", "baseline"} <= set(systems)
    table = output.columns(["RATE", *systems, *(["curve / baseline", "95%"] if is_compared else [])], left=("RATE",))
    for step, row in rows.items():
        rates = (row.medians(system).get("rate") for system in systems)
        cells = ["" if rate is None else f"{rate:,.0f}" for rate in rates]
        if values := ratios(rows, Figure(step), Figure(step, "baseline")):
            cells += [f"{statistics.median(values):.2f}", "{:.2f}-{:.2f}".format(*interval(values))]
        table.add_row(step, *cells)
    return table


def costs_table(rows: Rows) -> Table:
    """Return the median CPU time per unit, the disk writes per byte, and the checkpoints in all rounds together."""
    times = ("total", "busiest thread", *CPU_KINDS)
    writes = ("replica writes", "disk writes")
    titles = ["CPU MS PER UNIT (BUSIEST THREAD), WRITES PER BYTE", "SYSTEM", *times, *writes, "checkpoints"]
    table = output.columns(titles, left=titles[:2])
    for step, row in rows.items():
        for system, rounds in sorted(row.rounds.items()):
            found = row.medians(system)
            cells = {key: f"{found[key]:.3f}" for key in (*times, *writes) if key in found}
            for kind in (kind for kind in PROCESS_KINDS if found.get(busiest(kind))):
                cells[kind] += f" ({found[busiest(kind)]:.3f})"
            if "checkpoints" in found:
                cells["checkpoints"] = f"{sum(each['checkpoints'] for each in rounds):.0f}"
            if cells:
                table.add_row(step, system, *(cells.get(key, "") for key in titles[2:]))
    return table
