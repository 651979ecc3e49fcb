"""Test the lists that `make help` and `make help-all` print."""

import re
import subprocess

from tests.runner.tiers import ROOT

MAKEFILE = (ROOT / "Makefile").read_text()


def make(target: str) -> list[str]:
    return subprocess.check_output(["make", "--no-print-directory", target], cwd=ROOT, text=True).splitlines()


def targets(lines: list[str]) -> set[str]:
    return {line.split()[0] for line in lines if line.startswith("  ")}


def test_help_fits_on_one_screen() -> None:
    lines = make("help")
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert {"demo", "up", "down", "test", "bench", "help-all"} <= targets(lines)


def test_help_all_lists_every_described_target() -> None:
    assert targets(make("help-all")) == set(re.findall(r"^([a-z0-9-]+):.*## ", MAKEFILE, re.MULTILINE))
