"""Tests for the table that compares the requests of an idle installation with its usage."""

from __future__ import annotations

from typing import Any

from bench.scale.idle_installation import table
from curve_storage.units import GiB, MiB


def test_table_shows_largest_pod_of_each_kind_and_totals() -> None:
    def container(cpu: str, memory: str) -> dict[str, Any]:
        return {"resources": {"requests": {"cpu": cpu, "memory": memory}}}

    spec = {"containers": [container("1", "64Mi"), container("20m", "32Mi")], "initContainers": [container("0", "1Gi")]}
    pods = [{"metadata": {"uid": uid, "labels": {"app.kubernetes.io/component": "mds"}}, "spec": spec} for uid in "ab"]
    columns = table(pods, {"a": 40 * MiB, "b": 50 * MiB, "another": GiB}).columns
    assert list(zip(*(column.cells for column in columns), strict=True)) == [
        ("mds", "2", "1020m", "1024 MiB", "50 MiB"),
        ("total", "2", "2040m", "2048 MiB", "90 MiB"),
    ]
    after_replacement = table(pods[:1], {"a": 40 * MiB, "b": 50 * MiB}, seen=pods).columns
    assert list(after_replacement[-1].cells) == ["50 MiB", "40 MiB"]
