"""Follow the guide to adding, draining and tiering stores, on real mounts."""

import os
import shutil
from functools import partial
from pathlib import Path

import pytest

from curve_storage.fs.admin import lifecycle
from curve_storage.units import GiB, KiB, MiB
from testkit.playground.fs_cluster import cold_mount, volume_store
from tests.integration.fs.cluster import KEYS, FsPlayground, until
from tests.integration.fs.test_crashes import load
from tests.integration.fs.test_maintenance import follow
from tests.integration.fs.test_tools import settle

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
MDS = {"over_provisioning": 4}


def test_data_moves_from_a_directory_to_a_volume_under_load_and_then_to_s3(
    own_files: FsPlayground, s3: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = own_files
    layout = own_files.playground.layout()
    data = os.urandom(5 * MiB)
    guide = partial(follow, files, "moving")
    bucket = tmp_path / "bucket"
    with volume_store(layout, "second", GiB, 64 * KiB) as second:
        with files.made("moving") as mounted:
            (mounted.one / "old").write_bytes(data)
            with load(mounted, tmp_path, "a store was added and another drained") as running:
                assert "is store 1" in guide(
                    "tune-a-file-system", "Add a store", {"curve://objects2.example.com:6900": second}
                )
                assert "is removed" in guide("tune-a-file-system", "Drain a store")
                running.goes_on()
            assert not mounted.objects.exists()
            for path in mounted.one.iterdir():
                if path.name != "old":
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
            settle(mounted.one)
            with monkeypatch.context() as patch:
                for key, value in KEYS.items():
                    patch.setenv(key, value)
                changes = {"archive": "bucket", "https://s3.example.com": s3, "days 30": "days 0.00005"}
                guide("tune-a-file-system", "Add a cold store", changes)
            moved = partial(files.worker_metric, "curve_fs_moved_bytes_total", filesystem="moving")
            until(lambda: moved(reason="tiering") == len(data))
            assert moved(reason="drain") >= len(data)
            assert sum(path.stat().st_size for path in bucket.glob("curve/*/*/*")) == len(data)
            assert (mounted.other / "old").read_bytes() == data
        checked = guide("tune-a-file-system", "Choose the allocation unit", {"/object-stores/shared.1": "/second"})
        assert "64 KiB" in checked and "rebuilt and compared in" in checked
        files.curve("fs", "dump", "moving", tmp_path / "dump")
        files.curve("fs", "import", "imported", tmp_path / "dump", "--objects-of", "moving")
        files.on_cluster(lambda cluster: lifecycle.delete(cluster, "moving"))
    assert not any(path.is_file() for path in bucket.rglob("*"))
    with cold_mount(layout, "imported", files.folder / "imported") as imported:
        assert (imported / "old").read_bytes() == data
