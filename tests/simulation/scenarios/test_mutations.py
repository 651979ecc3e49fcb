"""Apply each mutation in turn and require its checker to detect it."""

import pytest

from tests.simulation.cluster import simulation
from tests.simulation.cluster import snapshots as snapshot_simulation
from tests.simulation.crash import crash_sweep, layered_payloads
from tests.simulation.crash import external_payloads as payload_sweep
from tests.simulation.crash import snapshots as snapshot_sweep
from tests.simulation.fs import simulation as files_simulation
from tests.simulation.mutations.registry import (
    BATCHED_APPENDS,
    CLUSTERS,
    COPYSET,
    FILES,
    FULL,
    GROUPS,
    HOSTILE,
    INSTANT_RESTORE,
    LASTING,
    LAYERED_PAYLOADS,
    LAYERS,
    LOG,
    MONTH,
    NEAREST_READS,
    OBJECTS,
    OPEN_FILES,
    PAYLOAD_SCENARIOS,
    PAYLOADS,
    RESCUE,
    RESTORE_INDEPENDENCE,
    SHARED_VOLUMES,
    SNAPSHOT_OPERATIONS,
    SNAPSHOTS,
    Mutation,
    all_mutations,
)
from tests.simulation.raft import cluster
from tests.simulation.scenarios import (
    test_backup_month,
    test_batched_appends,
    test_external_payloads,
    test_full_file_system,
    test_hostile_client,
    test_instant_restore,
    test_log_crash_sweep,
    test_nearest_reads,
    test_object_servers,
    test_open_files,
    test_persistent_faults,
    test_rescue,
    test_restore_independence,
    test_shared_volumes,
    test_snapshot_operations,
)

RUNS = 600
CLUSTER_RUNS = 16
CLUSTER_EVENTS = 300
FILE_RUNS = 16
SNAPSHOT_RUNS = 6
MUTATION_RUNS = 48
"""The number of seeds that the simulations of clusters, copysets and file systems get to detect a mutation.

The first detection ends the test, so later seeds cost time only when a code change has altered the earlier runs.
"""
LOG_SEEDS = (2, 5, 6)
COPYSET_RUNS = 4
STEPS = 40
EVERY = 7
UNFIT = ("TypeError", "AttributeError", "NameError", "unexpected field names")
"""The errors that a mutation itself raises when it no longer fits the product. They do not count as detection."""


def check(kind: str, focus: str = "", lives: int = 0) -> None:
    """Run the mutation's check, which raises on a violation. `lives` overrides the number of seeds."""
    if kind == GROUPS:
        for seed in range(1, 1 + RUNS):
            cluster.run(seed)
    elif kind == LOG:
        for seed in LOG_SEEDS:
            test_log_crash_sweep.sweep(seed, 25)
    elif kind == CLUSTERS:
        for seed in range(1, 1 + (lives or CLUSTER_RUNS)):
            simulation.run(seed, CLUSTER_EVENTS, focus)
    elif kind == LAYERS:
        for seed in range(1, 1 + (lives or SNAPSHOT_RUNS)):
            snapshot_sweep.sweep(seed)
    elif kind == PAYLOADS:
        for seed in range(1, 1 + (lives or COPYSET_RUNS)):
            payload_sweep.sweep(seed)
    elif kind == LAYERED_PAYLOADS:
        for seed in range(1, 1 + (lives or COPYSET_RUNS)):
            layered_payloads.sweep(seed)
    elif kind == PAYLOAD_SCENARIOS:
        test_external_payloads.CHECKS[focus]()
    elif kind == SNAPSHOTS:
        for seed in range(1, 1 + (lives or SNAPSHOT_RUNS)):
            snapshot_simulation.run(seed)
    elif kind == FILES:
        for seed in range(1, 1 + (lives or FILE_RUNS)):
            files_simulation.run(seed, focus=focus)
    elif kind == LASTING:
        test_persistent_faults.test_io_resumes_quickly_during_a_persistent_fault(focus)
    elif kind == OBJECTS:
        # Each scenario also runs as a separate test, without a mutation.
        test_object_servers.check(focus)
    elif kind == OPEN_FILES:
        test_open_files.CHECKS[focus]()
    elif kind == HOSTILE:
        test_hostile_client.CHECKS[focus]()
    elif kind == SHARED_VOLUMES:
        test_shared_volumes.CHECKS[focus]()
    elif kind == NEAREST_READS:
        test_nearest_reads.CHECKS[focus]()
    elif kind == BATCHED_APPENDS:
        test_batched_appends.CHECKS[focus]()
    elif kind == SNAPSHOT_OPERATIONS:
        test_snapshot_operations.CHECKS[focus]()
    elif kind == INSTANT_RESTORE:
        test_instant_restore.CHECKS[focus]()
    elif kind == RESTORE_INDEPENDENCE:
        test_restore_independence.CHECKS[focus]()
    elif kind == RESCUE:
        test_rescue.CHECKS[focus]()
    elif kind == MONTH:
        test_backup_month.CHECKS[focus]()
    elif kind == FULL:
        test_full_file_system.test_wal_retains_entries_while_a_full_file_system_prevents_checkpoints()
    else:
        assert kind == COPYSET
        for seed in range(1, 1 + (lives or COPYSET_RUNS)):
            assert crash_sweep.sweep(seed, STEPS, EVERY) > 50


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("planted", all_mutations(), ids=lambda mutation: mutation.name)
def test_mutation_is_detected(planted: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    planted.apply(monkeypatch)
    try:
        check(planted.check, planted.focus, MUTATION_RUNS)
    except Exception as found:
        said = f"{type(found).__name__}: {found}"
        print(f"{planted.name}: {said[:300]}")
        assert not any(f"{name}: " in said for name in UNFIT), f"the mistake does not fit the product any more: {said}"
        return
    raise AssertionError(f"{planted.check} did not notice: {planted.description}")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", [GROUPS, LOG, COPYSET, LAYERS, PAYLOADS, LAYERED_PAYLOADS, CLUSTERS, SNAPSHOTS, FILES])
def test_checks_pass_without_a_mutation(kind: str) -> None:
    check(kind)


@pytest.mark.slow
def test_lock_contention_alone_is_not_reported_as_a_violation() -> None:
    for seed in range(1, 5):
        files_simulation.run(seed, focus="locks")


def test_every_mutation_finds_the_code_that_it_patches() -> None:
    for mutation in all_mutations():
        with pytest.MonkeyPatch.context() as patch:
            mutation.apply(patch)


def test_there_are_enough_mutations_and_their_names_are_unique() -> None:
    names = [mutation.name for mutation in all_mutations()]
    assert len(names) == len(set(names)) >= 18
