"""Which new seeds of the simulations CI runs: they follow from the code, so that they can be run before CI does.

The same code has the same seeds, and each change of it new ones. How many is fixed: a faster machine does not go on to
seeds that nobody has run.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

KINDS = ("consensus", "log", "copyset", "cluster", "files")
COUNT = 120
"""Of each kind. Some minutes with two workers on a machine with two cores."""
IN_TURN = 40
"""The first of them: so many where tests take turns."""
CODE = ("storage_daemon/curve_storage", "tests/simulation")


def base(root: Path, folders: Sequence[str] = CODE) -> int:
    """What the seeds are drawn from: a hash over names and contents of the Python files below these folders of the
    checkout `root`. Not git's own, which knows neither uncommitted changes nor a checkout without its history."""
    digest = hashlib.sha256()
    files = [path for folder in folders for path in (root / folder).rglob("*.py")]
    for name, path in sorted((path.relative_to(root).as_posix(), path) for path in files):
        digest.update(f"{name} {hashlib.sha256(path.read_bytes()).hexdigest()}\n".encode())
    return int.from_bytes(digest.digest()[:4], "big") >> 1


def arguments(base: int, count: int = COUNT) -> list[str]:
    """Of `python`: runs exactly these seeds, in this order."""
    kinds = [word for kind in KINDS for word in ("--kind", kind)]
    return ["-m", "tests.simulation.run_seeds", *kinds, "--new", str(count), "--base", str(base)]
