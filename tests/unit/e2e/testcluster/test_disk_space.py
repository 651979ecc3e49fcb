"""Tests for the free space preflight check and the kubelet's eviction thresholds."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from curve_storage.errors import FailedPrecondition, NoSpace
from curve_storage.units import GiB
from testkit.installation.install import REQUIRED_DISK_SPACE
from testkit.testcluster import preflight
from testkit.testcluster.host import cgroups
from testkit.testcluster.kubernetes.node import kubelet_configuration
from testkit.testcluster.paths import ClusterPaths


@pytest.fixture
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterPaths:
    """Provide the test cluster's paths on a machine that passes all other preflight checks."""
    monkeypatch.setattr(preflight.os, "geteuid", lambda: 0)
    monkeypatch.setattr(cgroups, "check", lambda: None)
    for check in ("_debian", "_kernel", "_memory"):
        monkeypatch.setattr(preflight, check, lambda: None)
    return ClusterPaths(tmp_path)


def test_insufficient_space_error_includes_sizes_and_remedy(
    places: ClusterPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=20 * GiB))
    preflight.check(places)
    with pytest.raises(NoSpace) as refused:
        preflight.check(places, REQUIRED_DISK_SPACE)
    text = str(refused.value)
    assert "20.0 GiB free, 31 GiB are needed, 24 of them for the workloads" in text
    assert "e2e.testcluster down" in text and "CURVE_CACHE" in text


def test_preflight_passes_with_enough_space(places: ClusterPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(free=preflight.FREE_SPACE + REQUIRED_DISK_SPACE)
    )
    preflight.check(places, REQUIRED_DISK_SPACE)


def test_all_missing_prerequisites_are_reported_together(places: ClusterPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=GiB))
    with pytest.raises(FailedPrecondition) as refused:
        preflight.check(ClusterPaths(places.cache / "not/yet/made"))
    heading, root, disk = str(refused.value).splitlines()
    assert heading.startswith("2 prerequisites") and "Run it as root" in root and "CURVE_CACHE" in disk
    assert not list(places.cache.iterdir())


def test_kubelet_keeps_its_default_eviction_thresholds() -> None:
    settings = kubelet_configuration("node-1")
    assert settings["imageGCHighThresholdPercent"] == 100
    assert [name for name in settings if name.startswith("eviction")] == []
