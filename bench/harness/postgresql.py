"""Find the programs of the host's PostgreSQL, for benchmarks and tests."""

from __future__ import annotations

from pathlib import Path

AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=KILL"]


def program(name: str) -> Path:
    """Return the path of a program of the newest installed PostgreSQL version, or raise RuntimeError."""
    found = list(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        raise RuntimeError("PostgreSQL is not installed. Run `make packages`.")
    return max(found, key=lambda path: float(path.parts[-3])).with_name(name)
