"""Test a chunkserver pod's disk setup on real devices, including swapped devices and multiple paths to one disk."""

import json
import os
import stat
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.disk_setup import main
from curve_operator.model import daemon_config
from curve_storage.system import mirrored_file

pytestmark = [pytest.mark.root, pytest.mark.etcd]
MAIN = """
import sys
from curve_operator.disk_setup import main as disk
disk.OWNER_FILE = disk.Path(sys.argv[1])
disk.TERMINATION_LOG = disk.OWNER_FILE.with_name("message")
sys.exit(disk.main(sys.argv[2:]))
"""
SIZE = 16 << 20


class Disk:
    """A disk image and the loop devices attached to it."""

    def __init__(self, directory: Path) -> None:
        self.image = directory / "image"
        self.owner = directory / "owner.json"
        self.data = directory / "data"
        self.image.write_bytes(bytes(SIZE))
        self.devices: list[str] = []
        self.belongs_to("demo")

    def belongs_to(self, cluster: str, *, served: bool = False) -> None:
        resource = {"metadata": {"name": cluster, "namespace": "ns", "uid": f"u-{cluster}"}, "spec": {}}
        self.owner.write_text(
            daemon_config.owner_json(
                parse_cluster(from_manifest(CurveCluster, resource), default_image=""), "c-1", served=served
            )
        )

    def attach(self, *options: str) -> str:
        name = subprocess.check_output(["losetup", "--show", *options, "-f", self.image], text=True)
        self.devices.append(name.strip())
        return self.devices[-1]

    def command(self, *arguments: str) -> list[str]:
        return ["unshare", "--mount", sys.executable, "-c", MAIN, str(self.owner), *arguments]

    def serving(self, device: str, *run: str) -> list[str]:
        return self.command("serve", "--device", device, "--mount", str(self.data), "--", *run)

    def serve(self, device: str) -> str:
        """Run the `serve` command and return the disk's owner marker, or the error if it is refused."""
        return output_or_error(self.serving(device, "cat", str(self.data / main.MARKER)))


def output_or_error(command: list[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout if done.returncode == 0 else f"refused: {done.stderr}"


@pytest.fixture
def drive(tmp_path: Path) -> Iterator[Disk]:
    made = Disk(tmp_path)
    yield made
    for device in made.devices:
        subprocess.run(["losetup", "-d", device], check=True)


def test_a_blank_device_is_prepared(drive: Disk) -> None:
    assert drive.serve(drive.attach()).encode() == main.Owner("u-demo", "ns/demo").marker()


@pytest.mark.parametrize("content", ["raw", "file system"])
def test_device_with_foreign_data_is_refused_and_not_modified(drive: Disk, content: str) -> None:
    drive.image.write_bytes(b"photos".ljust(SIZE, b"\0"))
    if content == "file system":
        subprocess.run(["mkfs.ext4", "-q", "-F", drive.image], check=True)
    before = drive.image.read_bytes()
    assert "holds other data" in drive.serve(drive.attach())
    assert drive.image.read_bytes() == before


def test_device_of_another_cluster_is_refused(drive: Disk) -> None:
    device = drive.attach()
    drive.serve(device)
    drive.belongs_to("second")
    assert "belongs to another CurveCluster, ns/demo" in drive.serve(device)


def test_zero_size_device_is_not_treated_as_blank(drive: Disk) -> None:
    """A SAN device that is not yet connected looks like this, and may hold data a moment later."""
    drive.image.write_bytes(b"")
    with pytest.raises(main.DiskSetupError, match="cannot be examined"):
        main.probe(Path(drive.attach()))


def test_one_disk_is_not_mounted_through_two_devices(drive: Disk) -> None:
    """With multipath, two ext4 instances would not see each other's locks and would destroy the file system."""
    command = drive.serving(drive.attach(), "sh", "-c", "sync -f $0; echo runs; exec cat", str(drive.data))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as first:
        assert first.stdout is not None and first.stdout.readline() == b"runs\n"
        assert "in use under another name" in drive.serve(drive.attach())
    assert json.loads(drive.serve(drive.devices[1]))["name"] == "ns/demo"


def test_survey_finds_a_devices_cluster_and_erases_it_only_by_that_id(drive: Disk, tmp_path: Path) -> None:
    def survey(*options: str) -> dict[str, list[str]]:
        arguments = ["survey", f"--device={device}", "--device=/dev/missing", f"--scratch={drive.data}", *options]
        command = ["unshare", "--mount", sys.executable, "-m", "curve_operator.main", *arguments]
        report = json.loads(output_or_error(command))
        assert not report["errors"]
        return dict(report["found"])

    device = drive.attach()
    assert survey() == {}
    (tmp_path / "identity").write_bytes(mirrored_file.encode({"cluster_id": "c-1"}))
    script = f"mkdir {drive.data}/store; cp {tmp_path}/identity {drive.data}/store"
    assert output_or_error(drive.serving(device, "sh", "-ec", script)) == ""
    assert survey("--erase=c-2") == {"c-1": [device]}
    assert survey("--erase=c-1") == {}
    drive.belongs_to("second")
    assert "ns/second" in drive.serve(device)


def test_a_wiped_device_is_blank_for_the_next_cluster(drive: Disk) -> None:
    device = drive.attach()
    drive.serve(device)
    assert (
        output_or_error(drive.command("wipe", "--cluster=u-demo", f"--device={device}", f"--scratch={drive.data}"))
        == ""
    )
    drive.belongs_to("second")
    assert "ns/second" in drive.serve(device) and "refused" not in drive.serve(device)


@pytest.mark.parametrize("served", [False, True])
def test_wipe_option_applies_only_to_device_name_that_never_served(drive: Disk, served: bool) -> None:
    """After a reboot the device name may refer to any other disk of the node."""
    subprocess.run(["mkfs.ext4", "-q", "-F", drive.image], check=True)
    drive.belongs_to("demo", served=served)
    command = drive.command(
        "prepare", "--cluster=u-demo", f"--mount={drive.data}", f"--device={drive.attach()}", "--wipe"
    )
    assert ("holds other data" in output_or_error(command)) == served


@pytest.mark.parametrize("content", [b"", b"photos"])
def test_blank_check_rejects_partitioned_disk_and_accepts_empty_partition(drive: Disk, content: bytes) -> None:
    start = 2048
    sectors = 16384
    table = (bytes(446) + struct.pack("<4xB3xII", 0x83, start, sectors)).ljust(510, b"\0") + b"\x55\xaa"
    drive.image.write_bytes((table.ljust(start * 512, b"\0") + content).ljust(SIZE, b"\0"))
    device = drive.attach("--partscan")
    numbers = Path(f"/sys/class/block/{Path(device).name}p1/dev")
    # This kernel does not parse partition tables, so add the partition manually.
    if not numbers.exists():
        subprocess.run(["addpart", device, "1", str(start), str(sectors)], check=True)
    partition = drive.image.with_name("partition")
    os.mknod(partition, stat.S_IFBLK | 0o600, os.makedev(*map(int, numbers.read_text().split(":"))))
    assert "holds other data (PTTYPE dos)" in drive.serve(device)
    assert ("holds other data" if content else "ns/demo") in drive.serve(str(partition))
