"""Run shared file system simulations from seeds, and test their checkers on hand-written histories.

A failure shows its seed; `python -m tests.simulation.run_seeds --kind files --seed <seed>` reproduces it.
"""

import errno
import random
from collections import Counter
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from tests.simulation.cluster.checker import LinearizabilityError
from tests.simulation.cluster.parameters import FIXED_SEEDS
from tests.simulation.fs import simulation
from tests.simulation.fs.contents import Change, Observation, SharedFile
from tests.simulation.fs.history import LEASE, NEVER, Call, FileHistory, Silence
from tests.simulation.fs.names import Names
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.world import FilesWorld
from tests.simulation.runtime.disk import Disk, SimPath
from tests.simulation.runtime.loop import RUNNING, Process

KINDS = (
    "crash", "crash in the middle", "power", "partition", "reset", "duplicates", "disks lost", "MDS away", "store away",
    "requests repeated", "hand-over", "node lost", "node cut off", "objects deleted", "reads of pages",
    "dumps installed", "changes behind", "lost mounts released", "worker", "compactions", "compactions refused",
    "orphans deleted", "trash purged", "cached replies", "delegated lock requests",
)  # fmt: skip
TOP = 1


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_simulation_runs_exercise_faults_and_operations() -> None:
    total: Counter[str] = Counter()
    for seed in range(1, 32):
        total += simulation.run(seed).world.counts
        if all(total[kind] for kind in KINDS):
            break
    assert all(total[kind] for kind in KINDS) and total["calls"] > 1000, total


@pytest.mark.timeout(900)
def test_simulation_exercises_a_full_quota_and_a_hostile_client() -> None:
    kinds = ("refused for space", "synced writes", "open unlinked files", "changes behind", "hostile requests refused")
    total: Counter[str] = Counter()
    for seed in range(1, 5):
        total += simulation.run(seed, focus="quotas").world.counts
        if all(total[kind] for kind in kinds):
            break
    assert all(total[kind] for kind in kinds), total


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_simulation_exercises_a_store_that_is_short_of_space() -> None:
    kinds = ("early collections", "writes throttled", "uploads refused")
    total: Counter[str] = Counter()
    for seed in range(1, 16):
        total += simulation.run(seed, focus="scarce space").world.counts
        if all(total[kind] for kind in kinds):
            break
    assert all(total[kind] for kind in kinds), total


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_restored_snapshot_is_a_prefix_of_the_writes() -> None:
    verified = 0
    for seed in range(1, 9):
        verified += simulation.run(seed, 120, focus="snapshots").world.counts["prefixes verified"]
        if verified >= 10:
            break
    assert verified >= 10


@pytest.mark.timeout(900)
def test_stores_are_added_and_drained_under_load_and_faults() -> None:
    kinds = ("stores moved during faults", "redirected slices", "cold slices")
    total: Counter[str] = Counter()
    for seed in range(2, 12):
        total += simulation.run(seed, focus="stores").world.counts
        if all(total[kind] for kind in kinds):
            break
    assert all(total[kind] for kind in kinds), total


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "focus",
    [
        "takeover",
        *(
            pytest.param(each, marks=pytest.mark.slow)
            for each in ("open files", "snapshots", "stores", "quotas", "maintenance races", simulation.OBJECT_SERVERS)
        ),
    ],
)
def test_encrypted_file_system_survives_faults_and_key_rotations(focus: str) -> None:
    assert simulation.run(FIXED_SEEDS + 4, 150, focus).world.counts["rotated file systems"]


@pytest.mark.parametrize("seed", [1, pytest.param(4, marks=pytest.mark.slow)], ids=["new kernel", "old kernel"])
def test_no_kernel_answers_from_its_cache_after_a_change_has_returned(seed: int) -> None:
    simulation.run(seed, 0, focus="coherence races")


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_changes_are_seen_on_every_mount_under_random_faults() -> None:
    kinds = ("cached names", "cached attributes", "changes behind", "cached replies", "new leader", "takeover", "pause")
    total: Counter[str] = Counter()
    for seed in range(1, 7):
        total += simulation.run(seed, 150, focus="coherence").world.counts
    assert all(total[kind] for kind in kinds), total


def test_every_write_that_has_returned_is_seen_through_open_files() -> None:
    assert simulation.run(1, 0, focus="content races").world.counts["blocked drops of pages"]


def test_revoked_delegation_overwrites_no_newer_data_and_frees_no_lock() -> None:
    simulation.run(1, 0, focus="delegation races")


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_contents_are_seen_on_every_mount_under_random_faults() -> None:
    kinds = ("reads of pages", "blocked drops of pages", "new leader", "takeover", "pause")
    total: Counter[str] = Counter()
    for seed in range(1, 7):
        total += simulation.run(seed, 150, focus="contents").world.counts
    assert all(total[kind] for kind in kinds), total


@pytest.mark.parametrize("seed", [1, 2])
def test_maintenance_that_races_with_mounts_loses_nothing(seed: int) -> None:
    simulation.run(seed, 0, focus="maintenance races")


@pytest.mark.timeout(900)
def test_simulation_is_deterministic_for_a_seed() -> None:
    assert simulation.run(4, 150).digest == simulation.run(4, 150).digest


def _use(engine: KvStore) -> list[Any]:
    rng = random.Random(1)
    found = []
    for _ in range(300):
        low, high = sorted(bytes(rng.choices(b"abc", k=rng.randint(1, 3))) for _ in range(2))
        frozen = engine.create_view()
        engine.write({low: rng.choice((None, high, high))}, [(low, high)] if low < high and rng.random() < 0.1 else [])
        found += [
            engine.get(high),
            frozen.next_batch(1000),
            engine.scan(low, high + b"b", 3, backwards=rng.random() < 0.5),
        ]
        frozen.close()
    engine.close()
    return found


def test_simulated_database_behaves_like_rocksdb(tmp_path: Path) -> None:
    cache = shared_cache(1 << 20)
    world = FilesWorld(1)
    real = _use(KvStore(tmp_path / "db", cache, create=True))
    with simulated_files(world):
        process = Process(world, "machine", None)  # type: ignore[arg-type]
        Disk(process)
        process.start()
        RUNNING.process = process
        try:
            simulated = _use(KvStore(SimPath("/machine/db"), cache, create=True))  # type: ignore[arg-type]
        finally:
            RUNNING.process = None
            world.dispose([process])
    assert simulated == real


# --- the checkers themselves -----------------------------------------------------------------------------------------


class Story:
    """Builds a sequential history of calls in one directory."""

    def __init__(self) -> None:
        self.history = FileHistory(FilesWorld(1))
        self.names = Names(self.history)
        self.names.model.tops.add(TOP)
        self.names.model.kinds = {TOP: "directory", 2: "file", 3: "file"}

    def call(self, mount: int, kind: str, *arguments: Any, result: Any = None, error: int = 0) -> Call:
        call = self.history.begin(mount, kind, *arguments)
        self.history.end(call, result, error)
        if kind == "sync":
            self.history.syncs.append(call)
        elif hasattr(self.names.model, kind):
            self.names.calls.append(call)
        return call

    def lose(self, mount: int) -> None:
        self.history.silences.append(Silence(mount, self.history.now(), NEVER, NEVER))


@pytest.mark.parametrize(
    ("lost", "synced", "left", "right"),
    [
        (False, False, {b"a": 2, b"b": 3}, True),
        (False, False, {b"a": 2}, False),
        (True, False, {b"a": 2}, True),
        (True, False, {}, True),
        (True, False, {b"b": 3}, False),
        (True, True, {b"a": 2}, True),
        (True, True, {}, False),
    ],
)
def test_checker_allows_only_a_lost_mount_to_lose_its_last_unsynced_changes(
    lost: bool, synced: bool, left: dict[bytes, int], right: bool
) -> None:
    story = Story()
    story.call(1, "make", TOP, b"a", 2, False, result=2)
    if synced:
        story.call(1, "sync", TOP)
    story.call(1, "make", TOP, b"b", 3, False, result=3)
    story.call(1, "lookup", TOP, b"b", result=3)
    if lost:
        story.lose(1)
    story.call(2, "list", TOP, result=left)
    if right:
        story.names.check()
    else:
        with pytest.raises(LinearizabilityError, match="no order of the calls explains list"):
            story.names.check()


def test_checker_rejects_loss_of_changes_that_another_mount_observed() -> None:
    story = Story()
    story.call(1, "make", TOP, b"a", 2, False, result=2)
    story.call(2, "lookup", TOP, b"a", result=2)
    story.lose(1)
    story.call(2, "lookup", TOP, b"a", error=errno.ENOENT)
    with pytest.raises(LinearizabilityError):
        story.names.check()


@pytest.mark.parametrize("overlaps", [False, True])
def test_checker_lets_a_change_outlive_a_lost_one_only_if_they_overlap(overlaps: bool) -> None:
    story = Story()
    history = story.history
    early = history.begin(1, "make", TOP, b"b", 3, False)
    story.call(1, "make", TOP, b"a", 2, False, result=2)
    story.names.calls.append(surviving := early if overlaps else history.begin(1, "make", TOP, b"b", 3, False))
    story.call(2, "list", TOP, result={})
    history.end(surviving, 3)
    story.lose(1)
    story.call(2, "stat", 3, result=(1, 0))
    story.call(2, "lookup", TOP, b"a", error=errno.ENOENT)
    with nullcontext() if overlaps else pytest.raises(LinearizabilityError):
        story.names.check()


def test_checker_rejects_a_change_that_outlives_a_lost_one_that_its_mount_had_shown() -> None:
    story = Story()
    story.call(2, "make", TOP, b"b", 3, False, result=3)
    story.names.calls.append(story.history.begin(1, "make", TOP, b"a", 2, False))
    story.call(1, "lookup", TOP, b"a", result=2)
    story.call(1, "chmod", 3, 0o700)
    story.lose(1)
    story.call(2, "list", TOP, result={b"b": 3})
    story.call(2, "stat", 3, result=(1, 0o700))
    with pytest.raises(LinearizabilityError):
        story.names.check()


@pytest.mark.parametrize("synced", [False, True])
def test_checker_lets_an_outage_delay_a_change_only_until_its_directory_is_synced(synced: bool) -> None:
    story = Story()
    start = story.history.now()
    story.call(1, "make", TOP, b"a", 2, False, result=2)
    story.history.silences.append(Silence(1, start, story.history.now(), LEASE))
    if synced:
        story.call(1, "sync", TOP)
    story.call(2, "list", TOP, result={})
    with pytest.raises(LinearizabilityError) if synced else nullcontext():
        story.names.check()


def test_checker_does_not_let_a_second_outage_reorder_the_changes_that_the_first_delayed() -> None:
    story = Story()
    story.names.model.kinds[4] = "file"
    history = story.history
    start = story.history.now()
    story.names.calls.append(overlapping := history.begin(1, "make", TOP, b"b", 3, False))
    story.call(1, "make", TOP, b"a", 2, False, result=2)
    story.call(2, "list", TOP, result={})
    history.end(overlapping, 3)
    story.call(1, "make", TOP, b"c", 4, False, result=4)
    history.silences.append(Silence(1, start, history.now(), LEASE))
    story.call(2, "list", TOP, result={b"a": 2, b"c": 4})
    history.silences.append(Silence(1, history.now(), history.now(), LEASE))
    with pytest.raises(LinearizabilityError):
        story.names.check()


def test_checker_does_not_delay_a_call_that_changed_nothing() -> None:
    story = Story()
    story.call(2, "make", TOP, b"b", 3, False, result=3)
    start = story.history.now()
    story.call(1, "chmod", 3, 0o700)
    story.call(1, "make", TOP, b"b", 2, True, result=3)
    story.history.silences.append(Silence(1, start, story.history.now(), LEASE))
    story.call(1, "sync", TOP)
    story.call(2, "remove", TOP, b"b", False)
    story.call(2, "stat", 3, result=(0, 0))
    story.names.check()


@pytest.mark.parametrize("second_outage", [False, True])
def test_checker_lets_a_second_outage_delay_a_change_that_waited_for_the_first(second_outage: bool) -> None:
    story = Story()
    history = story.history
    start = story.history.now()
    story.call(1, "make", TOP, b"a", 2, False, result=2)
    story.names.calls.append(waiting := history.begin(1, "make", TOP, b"b", 3, False))
    history.silences.append(Silence(1, start, history.now(), LEASE))
    history.end(waiting, 3)
    start = history.now()
    story.call(2, "list", TOP, result={})
    if second_outage:
        history.silences.append(Silence(1, start, history.now(), LEASE))
    story.call(2, "list", TOP, result={b"b": 3})
    with nullcontext() if second_outage else pytest.raises(LinearizabilityError):
        story.names.check()


@pytest.mark.parametrize("opened_after_the_close", [False, True])
def test_checker_allows_stale_data_only_for_files_opened_before_the_writer_closed(opened_after_the_close: bool) -> None:
    story = Story()
    file = SharedFile(story.history)
    file.changes.append(change := Change(story.call(1, "write"), {("data", 0): 7}))
    early = story.history.now()
    file.sent(story.call(1, "close"), [change])
    since = story.history.now() if opened_after_the_close else early
    file.looks.append(Observation(story.call(2, "pread"), {("data", 0): 0}, since))
    if opened_after_the_close:
        with pytest.raises(LinearizabilityError, match="although this has come since"):
            file.check()
    else:
        file.check()


def test_mount_that_is_cut_off_does_not_answer_from_an_expired_lease() -> None:
    simulation.run(1, focus="stale lease")


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(each, marks=pytest.mark.slow) for each in range(3, 9))])
def test_one_mount_at_a_time_has_a_database_open_and_sees_all_commits(seed: int) -> None:
    counts = simulation.run(seed, 100, focus="databases").world.counts
    assert counts["databases opened"] > 2 and counts["databases refused"] > 2, counts


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(each, marks=pytest.mark.slow) for each in range(3, 9))])
def test_lock_waiters_are_served_in_order_and_every_wait_ends(seed: int) -> None:
    simulation.run(seed, 100, focus="lock queues")


def test_exclusive_access_passes_on_only_after_the_writes_of_its_holder() -> None:
    simulation.run(1, 0, focus="exclusive access")


def test_recalled_lease_sends_the_rest_of_its_journal() -> None:
    simulation.run(2, focus="recalled lease")


@pytest.mark.timeout(900)
def test_walks_that_lease_inodes_in_advance_are_linearizable_under_faults() -> None:
    counts = sum((simulation.run(seed, focus="tree walks").world.counts for seed in (1, 2)), Counter())
    assert 0 < counts["leased for changes of attributes"] < counts["inodes leased in advance"], counts


def test_mount_that_is_cut_off_does_not_answer_from_an_expired_read_lease() -> None:
    simulation.run(1, focus="stale read lease")


@pytest.mark.timeout(900)
def test_replies_from_read_leases_are_linearizable_under_faults() -> None:
    counts = [simulation.run(seed, focus="read leases").world.counts for seed in (1, 2)]
    assert sum(each["cached replies"] for each in counts) > 100, counts
    assert sum(each["prefetched listings"] for each in counts) > 10, counts
