"""Derive the new simulation seeds for a CI run from the source code.

The same code always gets the same seeds, so a developer can run them before CI does, and every change gets new ones.
Their number is fixed, so that a faster machine does not reach seeds that nobody has tried.
"""

from __future__ import annotations

import ast
import hashlib
from collections.abc import Sequence
from pathlib import Path

KINDS = ("consensus", "log", "copyset", "cluster", "files")
COUNT = 120
"""Seeds per kind of simulation in a full run. They take a few minutes with two workers on two cores."""
SHARDED_COUNT = 20
"""Seeds per kind of simulation in a sharded run. These are the first seeds of the full run."""
CODE = ("storage_daemon/curve_storage", "tests/simulation")


def base(root: Path, directories: Sequence[str] = CODE) -> int:
    """Return a base seed by hashing the names and syntax trees of the Python files in the given directories.

    Comments, docstrings and formatting do not count, so rewording them does not hide a seed that failed.
    The git commit would not do: it ignores uncommitted changes, and a checkout may have no history.
    """
    digest = hashlib.sha256()
    files = [path for directory in directories for path in (root / directory).rglob("*.py")]
    for name, path in sorted((path.relative_to(root).as_posix(), path) for path in files):
        digest.update(f"{name} {hashlib.sha256(_code(path).encode()).hexdigest()}\n".encode())
    return int.from_bytes(digest.digest()[:4], "big") >> 1


def _code(path: Path) -> str:
    """Return the syntax tree of a Python file as text, without its docstrings."""
    tree = ast.parse(path.read_bytes())
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = [
                statement
                for statement in node.body
                if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
            ]
    return ast.dump(tree)


def arguments(base: int, count: int = COUNT) -> list[str]:
    """Return the `python` arguments that run exactly these seeds, in order."""
    kinds = [word for kind in KINDS for word in ("--kind", kind)]
    return ["-m", "tests.simulation.run_seeds", *kinds, "--new", str(count), "--base", str(base)]
