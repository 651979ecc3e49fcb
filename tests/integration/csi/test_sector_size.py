"""Test the StorageClass parameter `sectorSize` with real daemons and loop devices."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_storage.volumehost.state import StateStore
from tests.integration.csi.block_driver import RAW, SHARED, BlockDriver, call, running
from tests.integration.volumehost.conftest import until
from tests.support.volume_properties import without_defaults

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BlockDriver]:
    with running(tmp_path_factory.mktemp("sector")) as made:
        yield made


def sector_size_below(path: Path) -> str:
    device = path.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/queue/logical_block_size").read_text().strip()


@pytest.mark.parametrize(("size", "other"), [("512", "4096"), ("4096", "512")])
def test_every_kind_of_copy_keeps_the_sector_size_of_its_source(driver: BlockDriver, size: str, other: str) -> None:
    def check(name: str, source: dict[str, Any], **parameters: str) -> None:
        copy = driver.create(f"{name}-{size}", source, sectorSize=other, **parameters)
        assert driver.create(f"{name}-{size}", source, sectorSize=other, **parameters) == copy
        with driver.staged(copy) as path:
            assert (sector_size_below(path), (path / "file").read_text()) == (size, "kept"), name

    volume = driver.create(f"source-{size}", sectorSize=size, fsType="xfs")
    with driver.staged(volume) as path:
        assert sector_size_below(path) == size
        (path / "file").write_text("kept")
    check("clone", {"volume": {"volume_id": volume.volume_id}})
    snapshot = driver.snapshot(volume, f"snapshot-{size}")
    backup = driver.snapshot(volume, f"backup-{size}", "backup")
    call(driver.controller.DeleteVolume, csi.DeleteVolumeRequest(volume_id=volume.volume_id))
    check("from-snapshot", snapshot)
    check("full-copy", snapshot, encrypted="true")
    check("from-backup", backup)


@pytest.mark.parametrize("capability", [RAW, SHARED], ids=["exclusive", "shared"])
def test_concurrent_sector_writes_to_encrypted_volume_survive_a_takeover(driver: BlockDriver, capability: Any) -> None:
    volume = driver.create(capability["access_mode"]["mode"], sectorSize="512", encrypted="true")
    with driver.staged(volume, capability):
        (attachment,) = driver.curve("volume", "attachments")
        statistics = Path("/sys/block", Path(attachment["device"]).name, "stat")
        before = int(statistics.read_text().split()[4])
        load = [
            "fio", "--name=load", f"--filename={attachment['device']}", "--size=512k", "--rw=randwrite", "--bs=512",
            "--iodepth=32", "--ioengine=libaio", "--direct=1", "--verify=crc32c", "--verify_state_save=0",
            "--rate_iops=,500",
        ]  # fmt: skip
        with subprocess.Popen(load) as fio:
            until(lambda: int(statistics.read_text().split()[4]) > before + 50, "fio writes")
            assert fio.poll() is None and attachment["pid"]
            os.kill(attachment["pid"], signal.SIGKILL)
            assert fio.wait(120) == 0


def test_command_line_sets_every_property(driver: BlockDriver) -> None:
    parameters = without_defaults().to_parameters()
    options = [f"--property={name}={value}" for name, value in parameters.items()]
    driver.curve("volume", "create", "/with-properties", "--size=1Gi", *options)
    assert driver.curve("volume", "show", "/with-properties")["properties"] == parameters


def test_every_property_of_a_class_reaches_the_node(driver: BlockDriver) -> None:
    parameters = without_defaults().to_parameters()
    volume = driver.create("with-properties", **parameters)
    number = driver.curve("volume", "show", volume.volume_context["path"])["id"]
    with driver.staged(volume, RAW):
        state = StateStore(driver.layout.host_root / "volumes").load(number)
        assert state is not None
        assert state.properties == parameters


def test_invalid_and_conflicting_sector_sizes_are_refused(driver: BlockDriver, capfd: Any) -> None:
    with pytest.raises(grpc.RpcError, match="not a valid value for sectorSize"):
        driver.create("refused", sectorSize="1024")
    with pytest.raises(subprocess.CalledProcessError):
        driver.curve("volume", "create", "/refused", "--size=1Gi", "--sector-size=1024")
    assert "not a valid value for sectorSize" in capfd.readouterr().err
    volume = driver.create("refused")
    with pytest.raises(grpc.RpcError, match="exists with sectorSize 4096, not 512"):
        driver.create("refused", sectorSize="512")
    volume.volume_context["sectorSize"] = "512"
    with pytest.raises(grpc.RpcError, match="not 512 as its PersistentVolume states"), driver.staged(volume):
        pass
