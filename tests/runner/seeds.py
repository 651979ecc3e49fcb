"""Derive the new simulation seeds for a CI run from the source code.

The same code always gets the same seeds, so a developer can run them before CI does, and every change gets new ones.
Their number is fixed, so that a faster machine does not reach seeds that nobody has tried.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

KINDS = ("consensus", "log", "copyset", "cluster", "files")
COUNT = 120
"""Seeds per kind of simulation in a full run. They take a few minutes with two workers on two cores."""
SHARDED_COUNT = 40
"""Seeds per kind of simulation in a sharded run. These are the first seeds of the full run."""
CODE = ("storage_daemon/curve_storage", "tests/simulation")


def base(root: Path, directories: Sequence[str] = CODE) -> int:
    """Return a base seed by hashing the names and contents of the Python files in the given directories.

    The git commit would not do: it ignores uncommitted changes, and a checkout may have no history.
    """
    digest = hashlib.sha256()
    files = [path for directory in directories for path in (root / directory).rglob("*.py")]
    for name, path in sorted((path.relative_to(root).as_posix(), path) for path in files):
        digest.update(f"{name} {hashlib.sha256(path.read_bytes()).hexdigest()}\n".encode())
    return int.from_bytes(digest.digest()[:4], "big") >> 1


def arguments(base: int, count: int = COUNT) -> list[str]:
    """Return the `python` arguments that run exactly these seeds, in order."""
    kinds = [word for kind in KINDS for word in ("--kind", kind)]
    return ["-m", "tests.simulation.run_seeds", *kinds, "--new", str(count), "--base", str(base)]
