"""Run whole-cluster simulations from seeds, and test their linearizability checker.

A failure shows its seed and the last 100 events; `SIM_BASE=<seed> SIM_SEEDS=1` reproduces it. CI runs 12 seeds of 300
operations and faults, and one for each rare kind of fault. For more, set SIM_SEEDS=1000 SIM_BASE=5000.
"""

import os
from collections import Counter

import pytest

from curve_storage.crypto.encryption import WrappedKey
from curve_storage.mds.state.records import EntryRecord
from tests.simulation.cluster import simulation
from tests.simulation.cluster.checker import History, LinearizabilityError, Operation, pattern
from tests.simulation.cluster.parameters import LASTING, drawn
from tests.simulation.cluster.restore import is_same_volume
from tests.simulation.cluster.world import Violation
from tests.simulation.runtime.loop import Scheduler

BASE = int(os.environ.get("SIM_BASE", "1"))
SEEDS = int(os.environ.get("SIM_SEEDS", "12"))
EVENTS = 300


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(BASE, BASE + SEEDS))
def test_random_simulation_runs_satisfy_all_invariants(seed: int) -> None:
    simulation.run(seed, EVENTS)


KINDS = (
    "crash", "crash in the middle", "power", "pause", "partition", "one-way", "reset", "slow disk", "wall clock",
    "duplicates", "attached", "extended", "deleted", "rot", "disks lost", "hang",
    "ended by disk errors", "full file system", "external payloads",
)  # fmt: skip
RARE = (
    *(kind for kind in LASTING if drawn(kind)),
    "etcd set back",
    "restores",
    "builds",
    "copysets added",
    "key rotations",
    "writes without space",
)


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_simulation_runs_exercise_faults_and_operations() -> None:
    """Every kind of fault and volume operation occurs within a few runs."""
    total: Counter[str] = Counter()
    for seed in range(1, 16):
        run = simulation.run(seed, EVENTS)
        total += run.world.counts
        total["acknowledged"] += run.history.acknowledged
        if all(total[kind] for kind in KINDS):
            break
    assert all(total[kind] for kind in KINDS) and total["acknowledged"] > 100, total


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", RARE)
def test_simulation_runs_with_a_rare_fault_satisfy_all_invariants(kind: str) -> None:
    """The fault occurs, the cluster survives it, and I/O continues if it is persistent."""
    focus = "older metadata" if kind == "etcd set back" else kind
    assert any(simulation.run(seed, EVENTS, focus).world.counts[kind] for seed in range(BASE, BASE + 4))


@pytest.mark.timeout(900)
def test_simulation_is_deterministic_for_a_seed() -> None:
    assert simulation.run(4, EVENTS).digest == simulation.run(4, EVENTS).digest


# --- the checker itself ----------------------------------------------------------------------------------------------


class _World:
    def __init__(self) -> None:
        self.trace: list[str] = []
        self.scheduler = Scheduler()
        self.events = 0
        self.failures: list[str] = []

    def note(self, who: str, what: str) -> None:
        self.trace.append(what)

    def fail(self, what: str, upto: int | None = None) -> None:
        self.failures.append(what)


UNIT = ("/v", 0, -1)


def _read(history: History, number: int, writer: tuple[int, int] = (1, 1)) -> None:
    operation = history.begin("c", "read", writer, [UNIT], reading=True)
    history.decode(operation, pattern(number, UNIT) if number else bytes(4096), 0)
    history.end("c", operation)


def _write(history: History) -> Operation:
    operation = history.begin("c", "write", (1, 1), [UNIT])
    history.end("c", operation)
    return operation


def test_checker_accepts_linearizable_histories() -> None:
    history = History(_World())
    first = history.begin("c", "write", (1, 1), [UNIT])
    _write(history)
    _read(history, first.number)
    history.end("c", first)
    _read(history, first.number)
    # This write is never answered, and takes effect late.
    lost = history.begin("c", "write", (1, 1), [UNIT])
    _read(history, first.number)
    _read(history, lost.number)
    zeros = history.begin("c", "discard", (1, 1), [UNIT], zeros=True)
    history.end("c", zeros)
    _read(history, 0)
    assert history.check() == 1


def test_the_checker_fails_when_it_cannot_check_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.cluster.checker._MAX_SEARCH_STATES", 10)
    history = History(_World())
    for write in [history.begin("c", "write", (1, 1), [UNIT]) for _ in range(6)]:
        history.end("c", write)
    with pytest.raises(LinearizabilityError, match="1 of 1 units have too many possible orders"):
        history.check()


def test_checker_detects_a_read_of_an_overwritten_value() -> None:
    history = History(_World())
    first = _write(history)
    _write(history)
    _read(history, first.number)
    with pytest.raises(LinearizabilityError, match="no order explains"):
        history.check()


def test_the_checker_finds_a_write_that_took_effect_twice() -> None:
    history = History(_World())
    first = _write(history)
    second = _write(history)
    _read(history, second.number)
    _read(history, first.number)
    with pytest.raises(LinearizabilityError):
        history.check()


@pytest.mark.parametrize("acknowledged", [True, False])
def test_the_checker_finds_a_fenced_write(acknowledged: bool) -> None:
    """A write that began before the attachment must take effect before it, or never."""
    history = History(_World())
    late = history.begin("c", "write", (1, 1), [UNIT])
    history.fence("/v", 2)
    _read(history, 0)
    if acknowledged:
        history.end("c", late)
    _read(history, late.number, (2, 2))
    with pytest.raises(LinearizabilityError):
        history.check()


def test_checker_immediately_detects_a_write_acknowledged_after_fencing() -> None:
    world = _World()
    history = History(world)
    history.fence("/v", 2)
    world.note("-", "later")
    late = history.begin("c", "write", (1, 1), [UNIT])
    history.end("c", late)
    assert "fenced" in world.failures[0]


def test_checker_detects_torn_and_misplaced_blocks() -> None:
    world = _World()
    history = History(world)
    operation = history.begin("c", "read", (1, 1), [UNIT], reading=True)
    history.decode(operation, pattern(1, UNIT)[:2048] + pattern(2, UNIT)[:2048], 0)
    history.decode(operation, pattern(1, ("/v", 7, -1)), 0)
    assert "mixture" in world.failures[0] and "belongs to 7" in world.failures[1]


def test_restore_check_allows_only_the_progress_of_a_key_rotation_to_differ() -> None:
    def volume(key_version: int, ciphertext: bytes, previous: str = "") -> EntryRecord:
        key = WrappedKey(f"master{key_version}", bytes([key_version]), ciphertext, previous)
        return EntryRecord(id=2, parent=1, name="late", data_key=key, key_version=key_version)

    before = volume(0, b"old")
    rotating = volume(1, b"new", previous="00")
    rotated = volume(1, b"new")
    assert is_same_volume(lost=rotated, restored=rotating)
    assert is_same_volume(lost=rotating, restored=before)
    assert not is_same_volume(lost=rotated, restored=before)
    assert not is_same_volume(lost=rotated, restored=volume(1, b"another key"))


def test_violation_includes_the_event_trace() -> None:
    violation = Violation("wrong", ["first", "second"])
    assert violation.trace == ["first", "second"] and "second" in str(violation)
