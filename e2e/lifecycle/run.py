"""Run lifecycle scenarios and format the table of I/O stalls that each one caused."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from e2e.lifecycle import write_log
from e2e.lifecycle.installation import LifecycleInstallation
from e2e.lifecycle.scenarios import Scenario
from testkit.testcluster.progress import Progress


@dataclass(frozen=True)
class Row:
    """The measurements of one scenario, in seconds.

    Attributes:
        took: The duration of the scenario.
        stalls: The longest single I/O step, for each kind of workload.
        rounds: The longest iteration (a write and its verifying reads), for each kind of workload.
        move: The longest downtime of an evicted pod.
    """

    event: Scenario
    took: float
    stalls: Mapping[str, float]
    rounds: Mapping[str, float]
    move: float

    @property
    def missed(self) -> list[str]:
        return [kind for kind, seconds in self.stalls.items() if seconds > self.event.goal]


def head(kinds: Sequence[str]) -> str:
    columns = "".join(f"{kind:>13}" for kind in kinds)
    return f"{'longest stall (round) in seconds':<34}{columns}{'goal':>7}{'pod moved':>11}{'took':>7}"


def line(row: Row) -> str:
    stalls = "".join(f"{seconds:.1f} ({row.rounds[kind]:.1f})".rjust(13) for kind, seconds in row.stalls.items())
    move = f"{row.move:.1f}" if row.move else ""
    verdict = f"  MISSED: {', '.join(row.missed)}" if row.missed else ""
    return f"{row.event.title:<34}{stalls}{row.event.goal:>7.0f}{move:>11}{row.took:>7.0f}{verdict}"


def run_scenario(site: LifecycleInstallation, event: Scenario, progress: Progress) -> Row:
    """Run one scenario, wait until the cluster is healthy again, and return the measurements.

    Raises:
        AssertionError: Data was lost.
        CurveError: The scenario did not complete.
    """
    began = time.time()
    with progress.step(f"== {event.title}"):
        event.do(site)
        site.await_healthy()
        site.loads.await_writing()
    ended = time.time()
    waits: dict[str, list[write_log.Wait]] = {kind: [] for kind in site.loads.kinds}
    whole: dict[str, list[write_log.Wait]] = {kind: [] for kind in site.loads.kinds}
    for (_, kind), notes in site.loads.notes().items():
        waits[kind] += write_log.waits(notes)
        whole[kind] += write_log.waits(notes, rounds=True)
    rounds = {kind: write_log.longest(own, began, ended) for kind, own in whole.items()}
    stalls = {kind: write_log.longest(own, began, ended) for kind, own in waits.items()}
    row = Row(event, ended - began, stalls, rounds, write_log.longest(waits["block"], began, ended, moved=True))
    progress.log(line(row))
    return row


def summary(site: LifecycleInstallation) -> str:
    """Return the final success message. Call this after the workloads have re-read all their data."""
    count = sum(note.word == "acknowledged" for notes in site.loads.notes().values() for note in notes)
    return f"nothing lost and no I/O error: {count} writes were acknowledged"
