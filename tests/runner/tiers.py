"""The fixed tiers of tests that CI runs for every change, and the parts of the full run.

The tier `quick` (`make test`) has the product's unit tests, except those with the marker `medium`, and any other test
with the marker `quick`. The other tiers have the rest. The marker `slow` keeps a test out of all tiers. A part of the
full run ignores these markers.
"""

from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
NOT_SLOW = "not slow"
QUICK = "quick and not slow"
NOT_QUICK = "not quick and not slow"
NOT_PRODUCT = ("bench", "charts", "docs", "e2e", "release", "runner", "test_setup_venv.py")
"""The directories and files in tests/unit that test documents, charts or tools instead of the product's code."""


@dataclass(frozen=True)
class Stage:
    """One run of pytest.

    Attributes:
        arguments: The paths, and the pytest options that select and distribute the tests.
        compiled: Whether to use the compiled modules from `make compiled`.
        retry_timeouts: Whether tests that fail with a timeout are retried. Only real processes justify that.
        markers: A pytest marker expression. The default selects all tests.
        limit: Seconds after which the stage is aborted and fails.
    """

    name: str
    arguments: tuple[str, ...]
    compiled: bool = False
    retry_timeouts: bool = False
    markers: str = ""
    limit: float = 3600.0


@cache
def is_quick_by_default(file: Path) -> bool:
    """Return whether the tests of a file are quick unless they have the marker `medium` or `slow`."""
    unit = ROOT / "tests" / "unit"
    return file.is_relative_to(unit) and file.relative_to(unit).parts[0] not in NOT_PRODUCT


@cache
def can_have_quick_tests(file: Path) -> bool:
    """Return whether `make test` must collect a file. Reading its text is much faster than importing it."""
    return is_quick_by_default(file) or "pytest.mark.quick" in file.read_text()


def _quick_files(directory: str) -> tuple[str, ...]:
    files = sorted((ROOT / directory).rglob("test_*.py"))
    return tuple(str(file.relative_to(ROOT)) for file in files if can_have_quick_tests(file))


def _integration(*directories: str) -> tuple[str, ...]:
    return tuple(f"tests/integration/{directory}" for directory in directories)


def _e2e(*names: str) -> tuple[str, ...]:
    return tuple(f"e2e/tests/test_{name}.py" for name in names)


def _without(*files: str) -> tuple[str, ...]:
    return tuple(f"--ignore={file}" for file in files)


def _part(name: str, *arguments: str, compiled: bool = False) -> dict[str, tuple[Stage, ...]]:
    """Return a part that consists of one stage with real processes."""
    return {name: (Stage(name, arguments, compiled=compiled, retry_timeouts=True),)}


def _select(markers: str, *stages: Stage) -> tuple[Stage, ...]:
    return tuple(replace(stage, markers=markers) for stage in stages)


TWO_TESTS = ("--numprocesses=2", "--dist=worksteal")
# The tests of one file share their fixtures, so each file stays on one worker.
_TWO_FILES = ("--numprocesses=2", "--dist=loadfile")
_REPORT_LONG_TESTS = ("--durations=0", "--durations-min=0.5")
_MUTATION_TESTS = "tests/simulation/scenarios/test_mutations.py"
_SEED_TESTS = "tests/simulation/scenarios/test_seeds.py"
_FILE_FAULT_TESTS = _integration(
    *(f"fs/test_{name}.py" for name in ("crashes", "full_disk", "mariadb", "postgresql", "random", "reboot", "sqlite"))
)
_CLUSTER_PARTS = {
    "lifecycle": _e2e("chart", "lifecycle", "test_cluster"),
    "databases": _e2e("databases", "shared_disk", "cloudnative_pg", "encrypted_databases"),
    "local-volumes": _e2e("local_databases", "local_volumes"),
    "backups": _e2e("namespace_restore", "velero"),
    "lost-cluster": _e2e("lost_cluster"),
    "rescue": _e2e("rescue"),
    "reinstallation": _e2e("reinstallation"),
    "incidents": _e2e("incidents", "trial"),
    "standby": _e2e("standby_site"),
    "migration": _e2e("migration"),
    "oldest": _e2e("oldest_kubernetes"),
    "dockerfile": _e2e("dockerfile"),
    "kernel": _e2e("debian_kernel", "user_namespaces"),
}
"""The end-to-end tests that have a part of their own. The part `kubernetes` has the others."""
_EXTERNAL_TEST, _ARM64_TEST = _e2e("external_storage", "arm64")
# The block driver has twice as many specs, which might not finish in one hour.
_EXTERNAL_SELECTIONS = {
    "external-block": "block and not others",
    "external-block-others": "block and others",
    "external-files": "files",
}


UNIT = Stage("unit", ("tests/unit", *TWO_TESTS))
COMPILED = Stage(
    "compiled",
    (
        *(f"tests/unit/{path}" for path in ("block", "compiled", "consensus", "fs/objectserver", "fuse", "wire")),
        "tests/unit/aio/test_eager.py",
        *_integration("block/attach", "block/chunkserver/test_processes.py", "fuse"),
        *_integration("volumehost/test_node_on_cluster.py"),
        *_TWO_FILES,
    ),
    compiled=True,
    retry_timeouts=True,
)
# In CI, the file system's tests and the Kubernetes tests exercise the compiled build, but not a chunkserver's recovery.
_COMPILED_IN_CI = Stage("compiled", ("tests/unit/compiled", "tests/unit/block/chunkserver"), compiled=True)
SIMULATION = Stage("simulation", ("tests/simulation", *TWO_TESTS))
SERVICES = Stage(
    "services",
    (*_integration("block", "consensus", "coordination", "csi", "fuse", "mds", "operator"), *_TWO_FILES),
    retry_timeouts=True,
)
PLAYGROUND = Stage(
    "playground",
    _integration("chaos", "docs", "observability", "playground", "versions", "volumehost"),
    retry_timeouts=True,
)
FILES = Stage("files", _integration("fs"), compiled=True, retry_timeouts=True)
KUBERNETES = Stage("kubernetes", ("e2e/tests",), retry_timeouts=True)

# The simulations come first, so that no worker is left with a long test at the end.
QUICK_TESTS = Stage(
    "quick",
    (*_quick_files("tests/simulation"), *_quick_files("tests/unit"), *TWO_TESTS, *_REPORT_LONG_TESTS),
)
DEMO = Stage("demo", _quick_files("tests/integration"), retry_timeouts=True)

TIERS: dict[str, tuple[Stage, ...]] = {
    "quick": _select(QUICK, QUICK_TESTS, DEMO),
    "integration": (
        *_select(NOT_QUICK, UNIT, SIMULATION),
        *_select(NOT_SLOW, _COMPILED_IN_CI),
        *_select(NOT_QUICK, SERVICES, PLAYGROUND, FILES),
    ),
    "kubernetes": _select(NOT_QUICK, KUBERNETES),
}
"""The stages of each tier. CI runs all tiers."""

PARTS: dict[str, tuple[Stage, ...]] = {
    "unit": (UNIT, COMPILED),
    "simulation": (replace(SIMULATION, arguments=(*SIMULATION.arguments, *_without(_MUTATION_TESTS, _SEED_TESTS))),),
    "seeds": (Stage("seeds", (_SEED_TESTS, *TWO_TESTS)),),
    "mutations": (Stage("mutations", (_MUTATION_TESTS, *TWO_TESTS)),),
    **_part("services", *_integration("block", "consensus", "coordination", "csi", "fuse", "mds"), *_TWO_FILES),
    **_part("operator", *_integration("operator"), *_TWO_FILES),
    **_part("playground", *_integration("docs", "playground")),
    **_part("volumehost", *_integration("chaos", "versions", "volumehost")),
    **_part("observability", *_integration("observability")),
    **_part("files", *_integration("fs"), *_without(*_FILE_FAULT_TESTS), compiled=True),
    **_part("file-faults", *_FILE_FAULT_TESTS, compiled=True),
    **_part("kubernetes", "e2e/tests", *_without(_EXTERNAL_TEST, _ARM64_TEST, *chain(*_CLUSTER_PARTS.values()))),
    **{name: (Stage(name, files, retry_timeouts=True),) for name, files in _CLUSTER_PARTS.items()},
    **_part("arm64", _ARM64_TEST, *TWO_TESTS),
    **{
        name: (Stage(name, (_EXTERNAL_TEST, f"-k{selection}"), retry_timeouts=True),)
        for name, selection in _EXTERNAL_SELECTIONS.items()
    },
}
"""The stages of each part of the full run. Together, the parts include every test."""
