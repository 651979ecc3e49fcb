"""Tests that the compiled wheel is rebuilt only when its sources change."""

import os
from pathlib import Path

import pytest

from testkit.testcluster.images import wheel
from testkit.testcluster.paths import ClusterPaths


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """Create a repository with a single module."""
    directory = tmp_path / "repository"
    for name in ("storage_daemon/tiny", "operator", "csi"):
        (directory / name).mkdir(parents=True)
    (directory / "pyproject.toml").write_text(
        '[build-system]\nrequires = ["setuptools"]\nbuild-backend = "setuptools.build_meta"\n'
        '[project]\nname = "tiny"\nversion = "1"\n[tool.setuptools.packages.find]\nwhere = ["storage_daemon"]\n'
    )
    for name in ("setup.py", "README.md", "requirements.lock"):
        (directory / name).write_text("from setuptools import setup\nsetup()\n" if name == "setup.py" else "")
    (directory / "storage_daemon/tiny/__init__.py").write_text("1\n")
    return directory


@pytest.mark.slow
def test_wheel_is_rebuilt_only_for_changed_sources_and_cache_is_bounded(tmp_path: Path, repository: Path) -> None:
    places = ClusterPaths(tmp_path / "cache")
    first = wheel.ensure(places, repository)
    (made,) = first.glob("*.whl")
    written = made.stat().st_mtime_ns
    assert wheel.ensure(places, repository) == first
    assert made.stat().st_mtime_ns == written
    (repository / "storage_daemon/tiny/__init__.py").write_text("2\n")
    for number in range(wheel.MAX_CACHED_WHEELS):
        older = places.wheels / f"{number:016x}"
        older.mkdir()
        os.utime(older, (number, number))
    second = wheel.ensure(places, repository)
    assert second != first
    assert len(list(places.wheels.iterdir())) == wheel.MAX_CACHED_WHEELS
    assert first.exists()
