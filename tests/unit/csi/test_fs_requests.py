"""Tests for the file system driver's volume IDs, parameters, capabilities and fsGroup handling."""

import os
import stat
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_csi.fs import capabilities, parameters, volume_id
from curve_csi.fs.controller import ControllerService
from curve_csi.fs.fs_group import apply_fs_group, command
from curve_csi.fs.node import NodeService
from curve_csi.proto import csi_pb2 as csi
from curve_csi.spec import capacity, validation
from curve_storage.errors import InvalidArgument, NotFound, OutOfRange
from curve_storage.units import MiB

Mode = csi.VolumeCapability.AccessMode
CLUSTER = "0a1b2c3d-0a1b-0a1b-0a1b-0a1b2c3d4e5f"


@pytest.mark.medium
@given(name=st.text(min_size=1, max_size=128) | st.from_regex("[a-z]{40,128}", fullmatch=True))
def test_volume_id_round_trips_for_any_name(name: str) -> None:
    made = volume_id.create(CLUSTER, "shared.1", name)
    assert volume_id.parse(str(made)) == made


def test_static_volume_ids_are_parsed() -> None:
    assert volume_id.parse("/shared") == ("", "shared", "")
    assert volume_id.parse("/shared/my data") == ("", "shared", "my data")
    assert volume_id.parse("/shared/teams/a/..data") == ("", "shared", "teams/a/..data")


@pytest.mark.parametrize("text", [
    "shared", "/shared/..", "/../x", "/shared/", "1.c/shared", "1.c.p.1f", "1.c/shared/a/b",
    "/shared/a/../b", "/shared/a/..", "/shared/a/./b", "/shared//etc", "/shared/a//b", "/shared/a/",
])  # fmt: skip
def test_volume_id_cannot_escape_its_directory(text: str) -> None:
    with pytest.raises(NotFound):
        volume_id.parse(text)


@pytest.mark.parametrize("key", ["subDir", "subPath", "rootPath", "readOnly"])
async def test_volume_with_unknown_attribute_is_not_mounted(key: str, tmp_path: Path) -> None:
    request = csi.NodePublishVolumeRequest(
        volume_id="/shared",
        target_path=str(tmp_path),
        volume_capability={"mount": {}, "access_mode": {"mode": Mode.MULTI_NODE_MULTI_WRITER}},
        volume_context={key: "team-a"},
    )
    with pytest.raises(InvalidArgument, match=key):
        await NodeService(AsyncMock(), "node").NodePublishVolume(request, None)


def test_attributes_added_by_kubernetes_are_accepted() -> None:
    added = ("csi.storage.k8s.io/pod.name", "storage.kubernetes.io/csiProvisionerIdentity")
    validation.refuse_unknown_attributes(dict.fromkeys(added, "x"), parameters.ATTRIBUTES)


@pytest.mark.parametrize("raw", [{"dedicated": "true"}, {"pool": "ssd"}])
def test_unknown_parameter_is_refused_with_the_supported_ones(raw: dict[str, str]) -> None:
    with pytest.raises(
        InvalidArgument, match=f"unknown parameter {next(iter(raw))!r}.*Supported parameters: filesystem"
    ):
        parameters.parse({"filesystem": "shared", **raw})


@pytest.mark.parametrize(
    "raw",
    [
        {"filesystem": ""},
        {"maxFiles": "1k"},
        {"snapshotSpacePercent": "50%"},
        {"onDelete": "purge"},
        {"uid": "nobody"},
        {"uid": "4294967295"},
        {"gid": "-1"},
        {"mode": "0789"},
        {"mode": "rwx"},
        {"iops": "100"},
    ],
)
def test_invalid_filesystem_parameter_error_names_the_key(raw: dict[str, str]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(raw))):
        parameters.parse({"filesystem": "shared", "csi.storage.k8s.io/pvc/name": "x", **raw})


@pytest.mark.parametrize(
    ("word", "how"),
    [
        ("block device", {"block": {}}),
        ("ext4", {"mount": {"fs_type": "ext4"}}),
        ("'suid'", {"mount": {"mount_flags": ["noexec,suid"]}}),
        ("wheel", {"mount": {"volume_mount_group": "wheel"}}),
    ],
)
def test_unsupported_request_error_names_the_cause(word: str, how: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument, match=word):
        capabilities.check([csi.VolumeCapability(access_mode={"mode": Mode.MULTI_NODE_MULTI_WRITER}, **how)])


def test_filesystem_volume_size_is_rounded_up_to_whole_mebibytes() -> None:
    assert capacity.choose_size(csi.CapacityRange(required_bytes=MiB + 1)) == 2 * MiB
    with pytest.raises(OutOfRange):
        capacity.choose_size(csi.CapacityRange(required_bytes=2**63 - 1))


def test_fsgroup_change_skips_symlinks_and_correct_directories(tmp_path: Path) -> None:
    root = tmp_path / "volume"
    outside = tmp_path / "outside"
    for file in (root / "a" / "b" / "file", root / "done" / "file", outside / "file"):
        file.parent.mkdir(parents=True, mode=0o700)
        file.touch(0o600)
    (root / "done").chmod(0o2770)
    (root / "to a directory").symlink_to(outside)
    (root / "to a file").symlink_to(outside / "file")
    apply_fs_group(str(root), os.getgid())
    paths = [root / "a/b", root / "a/b/file", root / "done/file", outside, outside / "file"]
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o2770, 0o660, 0o600, 0o700, 0o600]
    assert root.stat().st_mode & 0o2770 == 0o2770


@pytest.mark.parametrize(("whole", "mode"), [(False, 0o660), (True, 0o600)])
def test_fsgroup_on_whole_filesystem_does_not_change_pvc_directories(tmp_path: Path, whole: bool, mode: int) -> None:
    """For example, a backup pod with an fsGroup may mount the whole file system."""
    key = tmp_path / "pvc-of-another" / "key"
    key.parent.mkdir(mode=0o700)
    key.touch(0o600)
    subprocess.run([*command(os.getgid(), root_only=whole), tmp_path], check=True)
    assert stat.S_IMODE(key.stat().st_mode) == mode and tmp_path.stat().st_mode & 0o2770 == 0o2770


async def test_storage_class_of_another_cluster_is_rejected() -> None:
    backend = AsyncMock(**{"cluster_id.return_value": CLUSTER})
    shared = csi.VolumeCapability(
        mount=csi.VolumeCapability.MountVolume(), access_mode=Mode(mode=Mode.MULTI_NODE_MULTI_WRITER)
    )
    named = {"filesystem": "shared", "clusterID": "0a" * 16}
    request = csi.CreateVolumeRequest(name="pvc-1", volume_capabilities=[shared], parameters=named)
    with pytest.raises(InvalidArgument, match=f"this driver serves cluster {CLUSTER}"):
        await ControllerService(backend, "driver").CreateVolume(request, None)
    backend.create.assert_not_called()


@pytest.mark.parametrize(("key", "reason"), [("bandwidth", "cannot limit the I/O"), ("mode", "cannot be changed")])
async def test_attributes_class_is_refused_for_new_and_bound_pvcs(key: str, reason: str) -> None:
    backend = AsyncMock()
    shared = csi.VolumeCapability(mount={}, access_mode={"mode": Mode.MULTI_NODE_MULTI_WRITER})
    request = csi.CreateVolumeRequest(
        name="pvc-1", volume_capabilities=[shared], parameters={"filesystem": "shared"}, mutable_parameters={key: "1"}
    )
    with pytest.raises(InvalidArgument, match=reason):
        await ControllerService(backend, "driver").CreateVolume(request, None)
    modification = csi.ControllerModifyVolumeRequest(volume_id="/shared", mutable_parameters={key: "1"})
    with pytest.raises(InvalidArgument, match=reason):
        await ControllerService(backend, "driver").ControllerModifyVolume(modification, None)
    backend.create.assert_not_called()
