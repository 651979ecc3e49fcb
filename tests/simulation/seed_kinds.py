"""The simulations that can be run from a seed, by name. Each raises on failure, with a `trace` if it has one."""

from collections.abc import Callable
from pathlib import Path

FAILED = Path(__file__).parent / "failed_seeds.txt"


def _has_snapshots(seed: int) -> bool:
    return seed % 4 == 3


def _consensus(seed: int) -> None:
    from tests.simulation.raft import cluster

    cluster.run(seed)


def _cluster(seed: int) -> None:
    from tests.simulation.cluster import simulation, snapshots

    if _has_snapshots(seed):
        snapshots.run(seed)
    else:
        simulation.run(seed, 300)


def _files(seed: int) -> None:
    from tests.simulation.fs import simulation as files_simulation

    focuses = {0: "takeover", 1: "node lost", 2: "node cut off", 3: "quotas", 5: "read leases", 7: "snapshots"}
    focuses |= {8: "contents", 9: "coherence"}
    files_simulation.run(seed, focus=focuses.get(seed % 10, ""))


def _log(seed: int) -> None:
    from tests.simulation.scenarios import test_log_crash_sweep

    test_log_crash_sweep.sweep(seed, 25)


def _copyset(seed: int) -> None:
    from tests.simulation.crash import crash_sweep, external_payloads, layered_payloads, snapshots

    if _has_snapshots(seed):
        snapshots.sweep(seed)
    elif seed % 5 in (1, 4):
        external_payloads.sweep(seed, 40, 7)
    elif seed % 5 == 2:
        layered_payloads.sweep(seed)
    else:
        crash_sweep.sweep(seed, 40, 7)


KINDS: dict[str, Callable[[int], None]] = {
    "consensus": _consensus,
    "cluster": _cluster,
    "files": _files,
    "log": _log,
    "copyset": _copyset,
}


def stored() -> list[tuple[str, int, str]]:
    """Return the (kind, seed, reason) of each seed in failed_seeds.txt.

    Raises:
        ValueError: A line is malformed. The message names the line.
    """
    found = []
    for number, line in enumerate(FAILED.read_text().splitlines(), 1):
        if not line.strip() or line.startswith("#"):
            continue
        kind, _, rest = line.partition(" ")
        seed, _, reason = rest.partition(" ")
        if kind not in KINDS or not seed.isdigit() or not reason:
            raise ValueError(f"{FAILED.name}:{number}: {line!r} is not: kind seed reason; kinds: {', '.join(KINDS)}")
        found.append((kind, int(seed), reason))
    return found
