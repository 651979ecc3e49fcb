"""Tests for the CSI driver's logic that performs no I/O: sizes, parameters, capabilities, locks and health."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_csi.block import capabilities, parameters
from curve_csi.host import mounts, usage
from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.locks import OperationLocks
from curve_csi.spec import capacity, health
from curve_storage.errors import Aborted, Internal, InvalidArgument, OutOfRange
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.system import mountinfo
from curve_storage.units import GiB, MiB

Mode = csi.VolumeCapability.AccessMode


def capability(mode: int, kind: str = "mount", fs: str = "") -> csi.VolumeCapability:
    made = csi.VolumeCapability(access_mode=Mode(mode=mode))  # type: ignore[arg-type]
    if kind == "mount":
        made.mount.fs_type = fs
    elif kind == "block":
        made.block.SetInParent()
    return made


@given(
    required=st.integers(min_value=0, max_value=100 * GiB),
    limit=st.integers(min_value=0, max_value=100 * GiB),
    minimum=st.sampled_from([MiB, 300 * MiB]),
)
def test_chosen_size_is_whole_mebibytes_within_requested_range(required: int, limit: int, minimum: int) -> None:
    smallest = max(minimum, -(-required // MiB) * MiB)
    try:
        size = capacity.choose_size(csi.CapacityRange(required_bytes=required, limit_bytes=limit), minimum)
    except OutOfRange:
        assert limit and smallest > limit
        return
    assert size % MiB == 0 and (size == smallest if required else size >= minimum)
    assert not limit or size <= limit


def test_missing_size_gets_default_and_negative_size_is_rejected() -> None:
    assert capacity.choose_size(csi.CapacityRange()) == capacity.DEFAULT
    with pytest.raises(InvalidArgument):
        capacity.choose_size(csi.CapacityRange(required_bytes=-1))


def test_storage_class_parameters_are_parsed() -> None:
    parsed = parameters.parse(
        {"pool": "ssd", "csi.storage.k8s.io/fstype": "xfs", "onDelete": "purge", "csi.storage.k8s.io/pvc/name": "x"}
    )
    assert (parsed.pool, parsed.filesystem, parsed.on_delete) == ("ssd", "xfs", "purge")
    assert parsed.context() == {"fsType": "xfs"}
    assert parameters.parse({"fsType": "xfs"}).context() == {"fsType": "xfs"}
    parsed = parameters.parse({"mkfsOptions": "-L 'my volume'"})
    assert parameters.split_mkfs_options(parsed.mkfs_options) == ["-L", "my volume"]


@pytest.mark.parametrize(
    "raw",
    [
        {"tier": "x"},
        {"onDelete": "keep"},
        {"fsType": "ntfs"},
        {"accessibility": "moon"},
        {"fstype": "xfs"},
        {"user": "x"},
        {"mkfsOptions": "-L 'my volume"},
        {"mkfsOptions": "discard"},
    ],
)
def test_invalid_block_parameter_error_names_the_key(raw: dict[str, str]) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parameters.parse(raw)
    assert next(iter(raw)) in str(caught.value)


@pytest.mark.parametrize(
    "mode", [Mode.SINGLE_NODE_WRITER, Mode.SINGLE_NODE_SINGLE_WRITER, Mode.SINGLE_NODE_READER_ONLY]
)
@pytest.mark.parametrize("kind", ["mount", "block"])
def test_single_node_access_modes_are_accepted(mode: int, kind: str) -> None:
    capabilities.check([capability(mode, kind)])


@pytest.mark.parametrize(
    "refused",
    [
        capability(Mode.MULTI_NODE_MULTI_WRITER),
        capability(Mode.MULTI_NODE_READER_ONLY),
        capability(Mode.UNKNOWN),
        capability(Mode.SINGLE_NODE_WRITER, "none"),
        capability(Mode.SINGLE_NODE_WRITER, fs="ntfs"),
    ],
)
def test_unsupported_volume_capabilities_are_rejected(refused: csi.VolumeCapability) -> None:
    assert capabilities.unsupported_reason(refused)
    with pytest.raises(InvalidArgument):
        capabilities.check([refused])


def test_empty_capability_list_is_rejected() -> None:
    with pytest.raises(InvalidArgument):
        capabilities.check([])


def test_only_one_operation_runs_per_volume_at_a_time() -> None:
    locks = OperationLocks()
    with locks.hold("v", "first"), pytest.raises(Aborted, match="first"), locks.hold("v", "second"):
        pass
    with locks.hold("v", "third"):
        pass


def test_concurrent_operation_is_aborted_with_current_step_in_message() -> None:
    locks = OperationLocks()
    with locks.hold("v", "NodeStageVolume") as doing:
        doing("checking the file system")
        with pytest.raises(
            Aborted, match="NodeStageVolume of this volume is still in progress: checking the file system"
        ):
            locks.hold("v", "NodeStageVolume").__enter__()


def test_volume_health_is_reported_in_both_csi_formats() -> None:
    good = health.ClusterHealth(mds.StatusReply(health="healthy")).condition_of(mds.Volume())
    assert not good.abnormal and not health.volume_health("v", good).health_statuses
    bad = health.ClusterHealth(
        mds.StatusReply(health="unavailable", reasons=[mds.Reason(code="x", message="no quorum", critical=True)])
    ).condition_of(mds.Volume())
    assert bad.abnormal and "no quorum" in bad.message
    entry = health.volume_health("v", bad).health_statuses[0]
    assert entry.status == csi.INACCESSIBLE and entry.reason == "Inaccessible"
    fenced = health.attachment_condition(host.Attachment(health=host.HEALTH_FENCED))
    assert fenced.abnormal and fenced.kind == csi.INACCESSIBLE


MOUNTINFO = """22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
40 22 7:3 / /var/lib/kubelet/a\\040b rw,relatime shared:9 - ext4 /dev/loop3 rw
41 22 7:3 / /pods/x ro,relatime shared:9 - ext4 /dev/loop3 rw
42 22 0:5 /loop3 /pods/block rw - devtmpfs devtmpfs rw
"""


def test_mountinfo_lookup_handles_escaped_paths_and_bind_mounts() -> None:
    table = mountinfo.parse(MOUNTINFO)
    staged = mountinfo.find_topmost("/var/lib/kubelet/a b", table)
    assert staged is not None and staged.device == (7, 3) and not staged.read_only
    assert [str(mount.target) for mount in mounts.same_source(staged, table)] == ["/var/lib/kubelet/a b", "/pods/x"]
    published = mountinfo.find_topmost("/pods/x/", table)
    assert published is not None and published.read_only
    assert mountinfo.find_topmost("/nowhere", table) is None


def test_filesystem_usage_is_parsed_from_stat_output() -> None:
    one, two = usage.parse("4096 100 40 30 50 20", "/x")
    assert (one.total, one.available, one.used) == (409600, 122880, 245760)
    assert (two.total, two.available, two.used) == (50, 20, 30)
    with pytest.raises(Internal):
        usage.parse("stat: hello", "/x")
