"""Test the names of `make bench NAME=...`."""

import importlib.util
import re

from bench.__main__ import BENCHMARKS, ROOT

MAKEFILE = (ROOT / "Makefile").read_text()


def test_every_benchmark_names_a_module_and_targets_that_exist() -> None:
    for benchmark in BENCHMARKS.values():
        assert importlib.util.find_spec(benchmark.module)
        assert all(f"\n{target}:" in MAKEFILE for target in benchmark.needs)


def test_documents_name_only_existing_benchmarks() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    named = {name for page in pages for name in re.findall(r"make bench NAME=([a-z-]+)", page.read_text())}
    assert named and named <= BENCHMARKS.keys()
