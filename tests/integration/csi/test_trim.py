"""Test that the node plugin's trims free chunks and shrink backups, with real daemons."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_storage.units import MiB
from tests.integration.csi.block_driver import BlockDriver, running
from tests.integration.volumehost.conftest import until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]
KEPT = os.urandom(3 * MiB + 1)


@pytest.fixture
def driver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BlockDriver]:
    with running(tmp_path_factory.mktemp("trim")) as made:
        yield made


def sync(path: Path) -> None:
    subprocess.run(["sync", "--file-system", path], check=True, timeout=200)


def start_trims(driver: BlockDriver) -> None:
    driver.restart("--trim-interval=5", f"--trim-state={driver.directory}/trim.json")


def discarded_bytes(path: Path) -> int:
    device = path.stat().st_dev
    return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[13])


def test_trim_frees_the_chunks_of_a_deleted_file_and_shrinks_the_next_backup(driver: BlockDriver) -> None:
    def allocated() -> int:
        return int(driver.curve("volume", "show", "/csi/data")["space"]["allocated"])

    def back_up() -> int:
        name = f"backup-{time.monotonic_ns()}"
        driver.snapshot(volume, name, "backup")
        return next(int(each["stored_bytes"]) for each in driver.curve("backup", "list") if each["name"] == name)

    volume = driver.create("data")
    with driver.staged(volume) as path:
        (path / "kept").write_bytes(KEPT)
        with (path / "deleted").open("wb") as file:
            file.writelines(os.urandom(MiB) for _ in range(512))
        sync(path)
        (path / "deleted").unlink()
        sync(path)
        backup_before = back_up()
        assert backup_before >= 512 * MiB
        # The MDS measures volumes periodically, so its first figure may be from before the writes.
        until(lambda: allocated() >= 512 * MiB, "the MDS has measured the file", 180)
        before = allocated()

        start_trims(driver)
        until(lambda: before - allocated() >= 0.8 * 512 * MiB, "the chunks are free", 180)
        assert int(driver.curve("volume", "show", "/csi/data")["space"]["held"]) == 0
        backup_after = back_up()
        print(
            f"MiB allocated: {before >> 20}, {allocated() >> 20}; backup: {backup_before >> 20}, {backup_after >> 20}"
        )
        assert backup_before - backup_after >= 0.8 * 512 * MiB
    with driver.staged(volume) as path:
        assert (path / "kept").read_bytes() == KEPT


def test_trims_of_an_encrypted_volume_and_its_copies_change_no_file_or_snapshot(driver: BlockDriver) -> None:
    content = os.urandom(40 * MiB)
    volume = driver.create("data", encrypted="true", fsType="xfs", sectorSize="512")
    with driver.staged(volume) as path:
        (path / "deleted").write_bytes(content)
        (path / "kept").write_bytes(KEPT)
    snapshot = driver.snapshot(volume, "snapshot")
    backup = driver.snapshot(volume, "backup", "backup")
    start_trims(driver)
    for name, source in (("data", None), ("clone", snapshot), ("second-clone", snapshot), ("restored", backup)):
        copy = driver.create(name, source, encrypted="true", sectorSize="512")
        with driver.staged(copy) as path:
            assert (path / "deleted").read_bytes() == content
            (path / "deleted").unlink()
        with driver.staged(copy) as path:
            goal = discarded_bytes(path) + 900 * MiB
            until(lambda path=path, goal=goal: discarded_bytes(path) > goal, f"{name} is trimmed")
            assert (path / "kept").read_bytes() == KEPT
