"""Test encrypted file systems on real mounts, and search every file of the cluster for plaintext and keys."""

import asyncio
import itertools
import os
import subprocess
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from curve_storage.crypto import keyring
from curve_storage.crypto.keyring import Keyring
from curve_storage.playground import PlaygroundOptions
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.fs_cluster import cold_mount, read_metric, volume_store
from tests.integration.fs.cluster import UP_TIMEOUT, FsPlayground, until
from tests.integration.fs.test_crashes import load
from tests.integration.fs.test_maintenance import follow
from tests.integration.fs.test_tools import settle
from tests.integration.playground.test_encrypted_volumes import spellings, stored_data

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(900), pytest.mark.slow]
MDS = {"over_provisioning": 4}
KINDS = ("inline", "journaled", "compacted", "large", "staged")


@pytest.fixture(scope="module")
def files(own_files: FsPlayground) -> Iterator[FsPlayground]:
    set_keyring(own_files, keyring.with_new_key(None, os.urandom(32)))
    options = PlaygroundOptions(encryption_keys=own_files.folder / "keys.json")
    asyncio.run(own_files.playground.up(options, timeout=UP_TIMEOUT))
    yield own_files


def set_keyring(files: FsPlayground, keys: Keyring) -> None:
    (files.folder / "new-keys.json").write_text(keys.encode())
    (files.folder / "new-keys.json").replace(files.folder / "keys.json")


def text(name: str, kind: str, size: int) -> bytes:
    line = f"<{name} {kind} plaintext>".encode()
    return (line * (size // len(line) + 1))[:size]


def search(needles: list[bytes], *directories: Path) -> dict[bytes, set[Path]]:
    """Return the files below these directories that contain each of the byte strings."""
    found: dict[bytes, set[Path]] = {}
    for path, data in itertools.chain.from_iterable(map(stored_data, directories)):
        for needle in filter(data.__contains__, needles):
            found.setdefault(needle, set()).add(path)
    return found


@pytest.mark.parametrize("name", ["secret", "plain"])
def test_plaintext_is_on_no_disk_unless_the_file_system_is_plain(
    files: FsPlayground, name: str, tmp_path: Path
) -> None:
    layout = files.playground.layout()
    metric = partial(files.worker_metric, filesystem=name)
    sizes = dict(zip(KINDS, (KiB, 100 * KiB, 200 * KiB, 9 * MiB + 5, 64 * KiB), strict=True))
    contents = {kind: text(name, kind, size) for kind, size in sizes.items()}
    needles = {kind: data[:64] for kind, data in contents.items()}
    places: dict[str, set[str]] = {}

    def look() -> None:
        found = search(list(needles.values()), files.playground.directory, tmp_path)
        for kind, needle in needles.items():
            for path in found.get(needle, ()):
                names = ("staged", "journals", "cache", "cold", "metaserver", "chunkserver")
                places.setdefault(next((each for each in names if f"/{each}" in str(path)), str(path)), set()).add(kind)

    with volume_store(layout, name, GiB) as store, files.made(name, store, encrypted=name == "secret") as mounted:
        (mounted.one / "large").write_bytes(contents["large"])
        until(lambda: read_metric(layout, "volumehost", "curve_fs_direct_write_bytes_total", filesystem=name) > 0)
        with (mounted.one / "compacted").open("wb", buffering=0) as file:
            for at in range(0, sizes["compacted"], 8 * KiB):
                file.write(contents["compacted"][at : at + 8 * KiB])
                os.fsync(file.fileno())
        # Many changes give the mount a lease. The links keep its journals and staging files for the search.
        for number in range(100):
            (mounted.one / "inline").write_bytes(contents["inline"])
            (mounted.one / f"journaled{number % 3 or ''}").write_bytes(contents["journaled"])
            (mounted.one / f"directory{number}").mkdir()
            keep(layout.host_root, "journals", tmp_path)
        with (mounted.one / "staged").open("wb", buffering=0) as file:
            file.write(contents["staged"])
            keep(layout.host_root, "staged", tmp_path)
        settle(mounted.one)
        # The worker may have compacted the file during the writes, and left fewer slices than the default threshold.
        files.curve("fs", "compact", name, "/compacted", "--threshold", "1")
        assert len(files.data("fs", "records", name, "compacted")) == 1
        with (mounted.other / "large").open("rb", buffering=0) as file:
            for at in (5 * MiB + 1, 4 * MiB - 9, sizes["large"] - 3, 16 * KiB - 1):
                assert os.pread(file.fileno(), 4096, at) == contents["large"][at : at + 4096]
        assert {kind: (mounted.other / kind).read_bytes() for kind in KINDS} == contents
        look()
        (tmp_path / "cold").mkdir()
        files.curve("fs", "store", "add", name, tmp_path / "cold", "--cold-after-days", "0.00005")
        until(lambda: metric("curve_fs_moved_bytes_total", reason="tiering") >= sizes["large"])
        with cold_mount(layout, name, files.folder / f"{name}-cold") as mount:
            assert {kind: (mount / kind).read_bytes() for kind in KINDS} == contents
            look()
        files.curve("fs", "fsck", name, "--data")
        files.curve("fs", "dump", name, tmp_path / "dump")
        files.curve("fs", "import", f"{name}-imported", tmp_path / "dump", "--objects-of", name)
        with cold_mount(layout, f"{name}-imported", files.folder / f"{name}-imported") as mount:
            assert {kind: (mount / kind).read_bytes() for kind in KINDS} == contents
        assert files.data("fs", "show", f"{name}-imported")["encrypted"] == (name == "secret")
        look()
    if name == "secret":
        assert not places
    else:
        expected = {
            "staged": "staged", "journals": "journaled", "cache": "large", "cold": "large", "metaserver": "inline",
            "chunkserver": "compacted", str(tmp_path / "dump"): "inline",
        }  # fmt: skip
        assert {place: kind for place, kind in expected.items() if kind in places.get(place, ())} == expected


def keep(host_root: Path, kind: str, directory: Path) -> None:
    """Give the files of one kind in the mounts' state directories a second name, which outlives them."""
    for path in host_root.glob(f"mounts/*/{kind}/*"):
        try:
            os.link(path, directory / f"{kind}-{path.stat().st_ino}")
        except FileExistsError, FileNotFoundError:
            continue


def test_load_survives_crashes_a_rotation_and_a_missing_key_and_no_key_leaks(
    files: FsPlayground, tmp_path: Path
) -> None:
    def needed() -> dict[str, str]:
        return {each["key"]: each["state"] for each in files.data("key", "list") if each["filesystems"]}

    layout = files.playground.layout()
    old = keyring.load(files.folder / "keys.json")
    both = keyring.with_new_key(old, os.urandom(32))
    new = Keyring(both.active, {both.active: both.keys[both.active]})
    follow(files, "guide", "encrypt-data", "Shared files without Kubernetes")
    with files.made("busy", encrypted=True) as mounted, load(mounted, tmp_path, "rotation and kill -9") as running:
        set_keyring(files, both)
        for mount in (mounted.one, mounted.other):
            files.kill(files.data_process(mount))
            running.goes_on()
        until(lambda: needed() == {new.active: "active"})

        set_keyring(files, old)
        until(lambda: needed() == {new.active: "missing"})
        assert (
            f"needs the key {new.active!r}" in files.curve("fs", "mount", "busy", tmp_path / "refused", status=5).stderr
        )
        running.goes_on()
        files.kill(files.data_process(mounted.one))
        until(lambda: f"needs the key {new.active!r}" in files.mount_at(mounted.one).message)
        set_keyring(files, new)
        running.goes_on()

        request = pb.NameRequest(name="busy", with_key=True)
        keys = [*both.keys.values(), files.on_cluster(lambda c: c.mds.filesystems.Administer(request)).data_key]
        for name in ("mds1", "mds2", "mds3", "fs-worker", "volumehost"):
            with urllib.request.urlopen(f"http://{layout.address(f'{name}.http')}/metrics") as reply:
                (tmp_path / f"{name}.metrics").write_bytes(reply.read())
        listed = files.on_cluster(lambda cluster: cluster.mds.filesystems.List(pb.ListRequest()))
        (tmp_path / "viewer").write_bytes(listed.SerializeToString())
        files.curve("fs", "dump", "busy", tmp_path / "dump")
        files.curve("support-bundle", tmp_path / "bundle.tar.gz")
        subprocess.run(["gunzip", tmp_path / "bundle.tar.gz"], check=True)
        forms = [form for key in keys for form in spellings(key)]
        assert len(keys[-1]) == 32 and not search(forms, files.playground.directory, tmp_path)
