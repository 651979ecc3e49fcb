"""Tests for the table that compares the requests of an installation with its usage."""

from typing import Any

from bench.scale.installation import Usage, table
from curve_storage.units import GiB, MiB


def test_table_shows_largest_pod_of_each_kind_and_totals() -> None:
    def container(cpu: str, memory: str) -> dict[str, Any]:
        return {"resources": {"requests": {"cpu": cpu, "memory": memory}}}

    spec = {"containers": [container("1", "64Mi"), container("20m", "32Mi")], "initContainers": [container("0", "1Gi")]}
    pods = [{"metadata": {"uid": uid, "labels": {"app.kubernetes.io/component": "mds"}}, "spec": spec} for uid in "ab"]
    usage = Usage()
    usage.working_set.update(a=60 * MiB, b=45 * MiB, another=GiB)
    usage.pss.update(a=40 * MiB, b=50 * MiB, another=GiB)
    usage.cpu_seconds.update(a=1.0, b=3.0, another=9.0)
    usage.seconds = 10.0
    assert list(zip(*(column.cells for column in table(pods, usage).columns), strict=True)) == [
        ("mds", "2", "1020m", "300m", "1024 MiB", "60 MiB", "50 MiB"),
        ("total", "2", "2040m", "400m", "2048 MiB", "105 MiB", "90 MiB"),
    ]
