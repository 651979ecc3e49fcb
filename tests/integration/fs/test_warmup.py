"""Test `curve fs warmup` on real mounts, as a process without capabilities, configuration or network."""

import json
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from curve_storage.errors import CurveError, InvalidArgument, NotFound
from curve_storage.fs.admin import warmup
from curve_storage.fs.protocol.warmup import encode_request
from curve_storage.proto import volumehost_pb2 as pb
from curve_storage.units import KiB, MiB
from testkit.docs.documents import ROOT, curve_arguments
from testkit.playground.fs_cluster import read_metric
from tests.integration.fs.cluster import FsPlayground, MountedFilesystem, until
from tests.integration.fs.test_posix import NOBODY
from tests.integration.fs.test_reboot import without_its_store

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(400), pytest.mark.slow]

# The user stays root, because no other user may be able to read the source tree. Without capabilities, root is subject
# to the same permission checks as any other user.
UNPRIVILEGED = ["unshare", "--net", "setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"]


@pytest.fixture(scope="module", autouse=True)
def _small_cache(files: FsPlayground) -> Iterator[None]:
    with files.configured(size="64Mi", free=0):
        yield


def curve(*arguments: object, status: int = 0) -> subprocess.CompletedProcess[str]:
    command = [*UNPRIVILEGED, sys.executable, "-m", "curve_storage.cli.main", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=150)
    assert done.returncode == status and "Traceback" not in done.stderr, done.stderr
    return done


def cached_bytes(path: Path) -> int:
    return sum(file.cached for file in warmup.check(str(path)))


def create(path: Path, size: int) -> bytes:
    data = random.Random(path.name).randbytes(size)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fchown(file.fileno(), NOBODY, NOBODY)
        os.fsync(file.fileno())
    return data


def test_reading_after_the_documented_warmup_needs_no_object(files: FsPlayground, mounted: MountedFilesystem) -> None:
    sizes = {"large": 40 * MiB + 5, "tiny": 100, "empty": 0} | {f"a/b/{n}": 70 * KiB + n for n in range(20)}
    source = mounted.one / "models"
    models = mounted.other / "models"
    contents = {name: create(source / name, size) for name, size in sizes.items()}
    (source / "hard link").hardlink_to(source / "large")
    (source / "symbolic link").symlink_to("../cold")
    os.mkfifo(source / "pipe")
    create(mounted.one / "cold", MiB)
    files.host("UnmountFilesystem", pb.UnmountRequest(path=str(mounted.other)))
    files.host("MountFilesystem", pb.MountRequest(filesystem=mounted.name, path=str(mounted.other), read_only=True))
    assert json.loads(curve("fs", "warmup", models, "--check", "-o", "json", status=5).stdout)["cached_bytes"] == 0

    warm, check = (("curve", *each) for each in curve_arguments("tune-a-file-system", "Warm up the cache"))
    _, pod = yaml.safe_load_all((ROOT / "examples/cache-warmup.yaml").read_text())
    assert tuple(pod["spec"]["initContainers"][0]["command"]) == warm
    for words in (warm, check):
        done = curve(*(models if word == "/models" else word for word in words[1:]))
        assert "21 of 21 files" in done.stdout and "(100 %)" in done.stdout
        assert ("warming up: " in done.stderr) == (words == warm)
    total = sum(sizes.values()) - sizes["tiny"]
    layout = files.playground.layout()
    until(
        lambda: (
            read_metric(layout, "volumehost", "curve_fs_store_bytes_total", operation="read", filesystem=mounted.name)
            == total
        )
    )

    # The next data process has nothing in memory, and any request that it makes to the store fails.
    files.kill(files.data_process(mounted.other))
    for each in mounted.objects.glob("*/*"):
        each.unlink()
    assert all((models / name).read_bytes() == data for name, data in contents.items())
    warmup.warm_up(str(models), print)
    with pytest.raises(OSError, match="Input/output"):
        (mounted.other / "cold").read_bytes()
    with pytest.raises(CurveError, match="Input/output"):
        warmup.warm_up(str(mounted.other / "cold"), print)


def test_files_that_do_not_fit_are_refused_before_anything_is_evicted(here: Path, there: Path) -> None:
    for name in ("first", "second"):
        create(here / name, 33 * MiB)
    warmup.warm_up(str(there / "first"), print)
    assert "can hold only 64 MiB" in curve("fs", "warmup", there, status=7).stderr
    assert cached_bytes(there) == cached_bytes(there / "first") == 33 * MiB


def test_warmup_reaches_only_files_that_the_caller_can_read(here: Path, there: Path, tmp_path: Path) -> None:
    create(here / "private" / "secret", MiB)
    os.chown(there / "private", NOBODY, NOBODY)
    for closed in (there / "private" / "secret", there / "private"):
        closed.chmod(0o722)
        assert f"{closed}: cannot warm up the cache: Permission denied" in curve("fs", "warmup", there, status=6).stderr
        script = f"import os; os.getxattr('{there}/private/secret', {encode_request('fetch', 0)!r})"
        assert (
            b"PermissionError"
            in subprocess.run([*UNPRIVILEGED, sys.executable, "-c", script], capture_output=True).stderr
        )
        closed.chmod(0o755)
    assert cached_bytes(there) == 0
    with pytest.raises(PermissionError):
        os.setxattr(there, encode_request("fetch", 0), b"")
    with pytest.raises(InvalidArgument, match="on a Curve file system"):
        cached_bytes(tmp_path)
    with pytest.raises(NotFound):
        cached_bytes(there / "missing")


def test_stalled_warmups_block_nobody_and_survive_a_crash(files: FsPlayground, mounted: MountedFilesystem) -> None:
    data = create(mounted.one / "warm", MiB)
    path = mounted.other / "cold"
    create(mounted.one / "cold", MiB)
    warmup.warm_up(str(mounted.other / "warm"), print)
    process = files.data_process(mounted.other)
    with ThreadPoolExecutor(200) as pool, without_its_store(mounted):
        requests = [pool.submit(os.getxattr, path, encode_request("fetch", 0)) for _ in range(200)]
        until(lambda: files.mount_at(mounted.other).health == pb.HEALTH_STALLED)
        assert (mounted.other / "warm").read_bytes() == data
        path.chmod(0o444)
        create(mounted.other / "new", 100)
        assert not any(request.done() for request in requests)
        files.kill(process)
    assert all(request.result() for request in requests)
    assert cached_bytes(path) == MiB
