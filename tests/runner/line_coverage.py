"""Combine the line coverage that the parts of the full run have left in build/coverage, and check it against a floor.

The parts must have run on the same commit.
"""

import argparse
import io
import sys
from collections.abc import Sequence
from pathlib import Path

from coverage import Coverage

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = tuple(ROOT / top for top in ("storage_daemon", "operator", "csi"))
MIN_PERCENT = 80.0
REQUIRED_PARTS = ("unit", "simulation", "services", "operator", "playground", "volumehost", "observability", "files")
"""The parts whose coverage the floor assumes. The others add few lines, because pods are not measured."""


def data_file(directory: Path, part: str) -> Path:
    return directory / part / "lines"


def merge_processes(data: Path) -> None:
    """Merge the files that the processes of one part have saved beside `data` into that file."""
    coverage = _open(data)
    coverage.combine()
    coverage.save()


def report(directory: Path, name: str, parts: Sequence[str]) -> tuple[float, str]:
    """Write the coverage of each module by these parts to NAME.txt, and return the total percentage and a summary."""
    coverage = _open(None)
    coverage.combine([str(data_file(directory, part)) for part in parts], keep=True)
    table = io.StringIO()
    # Name all modules, so that those that no test imported count as not covered.
    modules = [file for top in PRODUCT for file in top.rglob("*.py") if "_pb2" not in file.name]
    percent = coverage.report([str(file) for file in modules], file=table)
    (file := directory / f"{name}.txt").write_text(table.getvalue())
    return percent, f"line coverage of {name}: {percent:.1f}% ({file})"


def check_floor(directory: Path) -> tuple[bool, str]:
    """Return whether all parts together reach the floor, and a summary."""
    parts = [file.parent.name for file in sorted(directory.glob("*/lines"))]
    if missing := [part for part in REQUIRED_PARTS if part not in parts]:
        return False, f'cannot check the line coverage: run `make test-full PART="{" ".join(missing)}"` first'
    percent, summary = report(directory, "all", parts)
    is_met = percent >= MIN_PERCENT
    return is_met, f"{summary}; the floor of {MIN_PERCENT:g}% is {'met' if is_met else 'MISSED'}"


def _open(data: Path | None) -> Coverage:
    return Coverage(data_file=data, config_file=ROOT / "pyproject.toml")


def main() -> None:
    argparse.ArgumentParser(prog="python -m tests.runner.line_coverage", description=__doc__).parse_args()
    is_met, summary = check_floor(ROOT / "build" / "coverage")
    print(summary)
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
