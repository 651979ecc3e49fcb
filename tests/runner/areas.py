"""The areas of `make test AREA=NAME`. Every test file belongs to at least one."""

from dataclasses import dataclass

from tests.runner.tiers import NOT_SLOW, ROOT, TWO_TESTS, Stage


@dataclass(frozen=True)
class Area:
    """The tests of one part of the product.

    Attributes:
        unit: Directories and files below tests/unit. Like the next fields, it is a list of glob patterns.
        simulation: Files in tests/simulation/scenarios, without `test_` and `.py`.
        integration: Directories and files below tests/integration.
        end_to_end: Files in e2e/tests.
        needs_all_tools: Whether the tests need programs that no package provides, and that `make tools` compiles.
    """

    unit: str = ""
    simulation: str = ""
    integration: str = ""
    end_to_end: str = ""
    needs_all_tools: bool = False

    def patterns_in_one_process(self) -> list[str]:
        unit = [f"tests/unit/{each}" for each in self.unit.split()]
        return unit + [f"tests/simulation/scenarios/test_{each}.py" for each in self.simulation.split()]

    def patterns_with_real_processes(self) -> list[str]:
        integration = [f"tests/integration/{each}" for each in self.integration.split()]
        return integration + [f"e2e/tests/{each}" for each in self.end_to_end.split()]

    def stages(self) -> list[Stage]:
        """Return the stages that run the area's tests, except the slow ones."""
        stages = []
        if paths := _expand(self.patterns_in_one_process()):
            stages.append(Stage("unit", (*paths, *TWO_TESTS), markers=NOT_SLOW))
        if paths := _expand(self.patterns_with_real_processes()):
            stages.append(Stage("integration", paths, markers=NOT_SLOW, retry_timeouts=True))
        return stages


def _expand(patterns: list[str]) -> tuple[str, ...]:
    paths = {path for pattern in patterns for path in ROOT.glob(pattern)}
    return tuple(str(path.relative_to(ROOT)) for path in sorted(paths))


AREAS = {
    "backups": Area(
        unit="snapshotclone",
        simulation="*backup* bad_blocks encryption exits instant_restore replication* restore_independence "
        "snapshot_* task_expiry volume_properties volume_sizes",
        integration="playground/test_*backup*.py playground/test_replication.py playground/test_snapshots.py",
        needs_all_tools=True,
    ),
    "block": Area(
        unit="block replica_server",
        simulation="batched_appends cluster_simulation encryption external_payloads full_* hostile_client "
        "local_volumes long_hangs lost_copysets lost_majority nearest_reads open_files persistent_faults "
        "*rescue* new_copysets shared_volumes snapshot_operations stalls unavailable_chunkservers",
        integration="block chaos playground/test_clone_space.py playground/test_corruption.py "
        "playground/test_crashes.py playground/test_faults.py playground/test_fencing.py playground/test_tenants.py "
        "playground/test_disk_processes.py playground/test_tls_mode.py playground/test_*_volumes.py "
        "playground/test_rescue.py",
    ),
    "charts": Area(unit="charts"),
    "cli": Area(unit="cli", integration="docs playground/test_cli.py playground/test_demo.py"),
    "consensus": Area(
        unit="consensus coordination",
        simulation="consensus_simulation external_payloads hanging_disks log_* mds_election",
        integration="consensus coordination",
    ),
    "core": Area(
        unit="aio compiled proto rpc system test_clock.py test_errors.py untrusted wire", simulation="background_loops"
    ),
    "csi": Area(
        unit="csi kube",
        simulation="auto_restore csi_* snapshot_sets",
        integration="csi fs/test_csi.py volumehost/test_csi_*.py",
        needs_all_tools=True,
    ),
    "docs": Area(unit="docs"),
    "fs": Area(
        unit="fs fuse",
        simulation="csi_snapshots direct_reads direct_writes directory_backups encrypted_files files_simulation "
        "object_servers partitions_simulation",
        integration="fs fuse",
        needs_all_tools=True,
    ),
    "kubernetes": Area(end_to_end="test_*.py", needs_all_tools=True),
    "mds": Area(
        unit="mds",
        simulation="drains isolated_chunkservers mds_* members_that_store_nothing metadata_restores new_segments "
        "random_lossy_restores rebuilds restores_after_changes space",
        integration="mds playground/test_metadata_backups.py playground/test_restored_etcd.py",
    ),
    "observability": Area(unit="dashboard diagnosis telemetry", integration="observability", needs_all_tools=True),
    "operator": Area(unit="kube operator", integration="operator", needs_all_tools=True),
    "tooling": Area(unit="bench e2e release runner test_setup_venv.py", simulation="mutations seeds"),
    "versions": Area(unit="versions", simulation="cluster_samples", integration="versions"),
    "volumehost": Area(unit="volumehost", integration="volumehost", needs_all_tools=True),
}
