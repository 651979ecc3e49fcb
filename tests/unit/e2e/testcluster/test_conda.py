"""Tests for the installation of conda packages, from a channel that a local HTTP server provides."""

import hashlib
import io
import json
import platform
import tarfile
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from curve_storage.errors import FailedPrecondition, Unavailable
from testkit.testcluster.images import conda
from testkit.testcluster.images.conda import Package
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress


@pytest.fixture
def channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    directory = tmp_path / "channel"
    directory.mkdir()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("CURVE_CONDA_CHANNEL", f"http://127.0.0.1:{server.server_port}/channel")
        monkeypatch.setattr(platform, "machine", lambda: "x86_64")
        yield directory
        server.shutdown()


@pytest.fixture
def places(tmp_path: Path) -> ClusterPaths:
    return ClusterPaths(tmp_path / "cache")


def publish(channel: Path, version: str, subdir: str = "linux-64") -> Package:
    """Add a package with one program, whose content is its version and platform."""
    file = channel / subdir / f"my-tool-{version}-0.tar.bz2"
    file.parent.mkdir(exist_ok=True)
    content = f"{version} {subdir}".encode()
    with tarfile.open(file, "w:bz2") as archive:
        entry = tarfile.TarInfo("bin/tool")
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))
    checksum = hashlib.sha256(file.read_bytes()).hexdigest()
    record = {"name": "my-tool", "version": version, "build": "0", "build_number": 0, "sha256": checksum}
    (file.parent / "repodata.json").write_text(json.dumps({"packages": {file.name: record}}))
    return Package(file.name, checksum, ("tool",))


def test_package_is_downloaded_once_and_replaced_when_the_pin_changes(channel: Path, places: ClusterPaths) -> None:
    first = publish(channel, "1.0")
    conda.ensure(places, Progress(), [first])
    (channel / "linux-64" / first.file).unlink()
    conda.ensure(places, Progress(), [first])
    assert (places.bin / "tool").read_text() == "1.0 linux-64"
    assert (places.bin / "tool").stat().st_mode & 0o111 == 0o111
    conda.ensure(places, Progress(), [publish(channel, "2.0")])
    assert (places.bin / "tool").read_text() == "2.0 linux-64"


def test_link_in_an_older_cache_is_replaced_without_changing_its_target(channel: Path, places: ClusterPaths) -> None:
    places.bin.mkdir(parents=True)
    (places.bin / "other").write_text("other")
    (places.bin / "tool").symlink_to("other")
    conda.ensure(places, Progress(), [publish(channel, "1.0")])
    assert [(places.bin / name).read_text() for name in ("tool", "other")] == ["1.0 linux-64", "other"]


def test_package_with_another_checksum_is_not_installed(channel: Path, places: ClusterPaths) -> None:
    with pytest.raises(Unavailable, match="checksum"):
        conda.ensure(places, Progress(), [replace(publish(channel, "1.0"), sha256="0" * 64)])
    assert not (places.bin / "tool").exists()


def test_failed_download_names_the_package_and_the_remedy(channel: Path, places: ClusterPaths) -> None:
    with pytest.raises(Unavailable, match="CURVE_CONDA_CHANNEL") as caught:
        conda.ensure(places, Progress(), [Package("absent-1.0-0.conda", "0" * 64, ("tool",))])
    assert "absent-1.0" in str(caught.value)


def test_other_architectures_get_the_pinned_version_from_the_index(
    channel: Path, places: ClusterPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    publish(channel, "1.0", "linux-aarch64")
    conda.ensure(places, Progress(), [publish(channel, "1.0")])
    assert (places.bin / "tool").read_text() == "1.0 linux-aarch64"
    with pytest.raises(FailedPrecondition, match="no build for aarch64"):
        conda.ensure(places, Progress(), [publish(channel, "2.0")])
