"""Tests that the kinds of holder stay apart in the MDS and in what clients make of its replies."""

from types import SimpleNamespace
from typing import Any, get_args

import pytest

from curve_storage.cli.commands.volume import COLUMNS
from curve_storage.cli.output import message_to_dict
from curve_storage.clock import ManualClock
from curve_storage.diagnosis import convert as diagnosis
from curve_storage.errors import Fenced, InUse, InvalidArgument, PermissionDenied
from curve_storage.mds.api.authorization import authorize
from curve_storage.mds.api.snapshot_service import SnapshotsService
from curve_storage.mds.api.volume_service import NamespaceService
from curve_storage.mds.volumes.attachment import check_node
from curve_storage.model.holder import (
    Holder,
    MaintenanceHolder,
    NodeHolder,
    ObjectServerHolder,
    OperatorHolder,
    ReplicationHolder,
    TaskHolder,
    describe_holder,
)
from curve_storage.model.standby_content import AtPoint, Empty, PointId, Receiving, Reverting, StandbyContent
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import snapshots_pb2
from curve_storage.rpc import holder_messages
from curve_storage.rpc.caller_identity import Caller, CallerRole
from curve_storage.units import GiB
from tests.unit.mds.conftest import MiniCluster

VOLUME = pb.VolumeRef(path="/a")
CALL: Any = SimpleNamespace(time_remaining=lambda: 5.0)
CONTENTS: list[StandbyContent] = [
    Empty(),
    AtPoint(PointId(7, "0123456789abcdef", "0a1b2c3d")),
    AtPoint(PointId(7, "0123456789abcdef", "0a1b2c3d"), "00000009"),
    Receiving("fedcba9876543210", 1 << 40, "0a1b2c3d"),
    Reverting("0a1b2c3d"),
]
COMPONENTS: list[Holder] = [
    ObjectServerHolder("[fd00::1]:6900", "a1"),
    *(ReplicationHolder("db", content) for content in CONTENTS),
    TaskHolder(7, "writer"),
    TaskHolder(7, "fence"),
    MaintenanceHolder("0a1b2c3d"),
    OperatorHolder(),
]
MISLEADING_NODE_NAMES = [
    "curve-operator",
    "store-maintenance-1",
    "objects@10.0.0.1:7000/a1",
    "replication:db:empty",
    "snapshotclone:7:writer",
    "db",
]


def leadership(cluster: MiniCluster) -> Any:
    return SimpleNamespace(term=lambda: cluster.term)


async def attach(cluster: MiniCluster, holder: Holder, **options: Any) -> pb.AttachVolumeReply:
    request = pb.AttachVolumeRequest(volume=VOLUME, holder=holder_messages.encode(holder), **options)
    return await NamespaceService(leadership(cluster)).AttachVolume(request, CALL)


async def release(cluster: MiniCluster, holder: pb.Holder | None) -> pb.Volume:
    request = pb.ReleaseVolumeRequest(volume=VOLUME, holder=holder)
    return (await NamespaceService(leadership(cluster)).ReleaseVolume(request, CALL)).volume


def attached_to_column(volume: pb.Volume) -> str:
    (column,) = (each for each in COLUMNS if each.title == "ATTACHED TO")
    return str(column.cell(message_to_dict(volume)))


@pytest.fixture
def clock() -> ManualClock:
    """Use a present-day clock, because messages cannot encode times before 1970."""
    return ManualClock()


@pytest.fixture
async def mds(pooled: MiniCluster) -> MiniCluster:
    """A cluster with the volume /a."""
    await pooled.term.namespace.create_volume("/a", GiB)
    return pooled


def test_examples_cover_every_kind() -> None:
    assert {NodeHolder, *map(type, COMPONENTS)} == set(get_args(Holder))
    assert set(map(type, CONTENTS)) == set(get_args(StandbyContent))


@pytest.mark.parametrize("holder", COMPONENTS, ids=repr)
async def test_component_is_not_listed_as_a_node(mds: MiniCluster, holder: Holder) -> None:
    volume = (await attach(mds, holder)).volume
    assert mds.term.node_liveness.holdings() == {}
    assert holder_messages.list_nodes(volume) == []
    diagnosed = diagnosis.volume(volume, pb.PlacementReply())
    assert diagnosed.nodes == []
    assert diagnosed.other_holder == attached_to_column(volume) == describe_holder(holder)


@pytest.mark.parametrize("holder", COMPONENTS, ids=repr)
async def test_holder_survives_a_leader_change(mds: MiniCluster, holder: Holder) -> None:
    await attach(mds, holder)
    term = await mds.lead()
    assert term.namespace.find("/a", 0).holder == holder


@pytest.mark.parametrize("holder", COMPONENTS, ids=repr)
async def test_no_node_name_reaches_the_volume_of_a_component(mds: MiniCluster, holder: Holder) -> None:
    await attach(mds, holder)
    entry = mds.term.namespace.find("/a", 0)
    for name in [*MISLEADING_NODE_NAMES, describe_holder(holder)]:
        with pytest.raises(Fenced):
            check_node(entry, name)
        assert holder_messages.decode((await release(mds, holder_messages.for_node(name))).holder) == holder


@pytest.mark.parametrize("name", MISLEADING_NODE_NAMES)
async def test_node_is_a_node_whatever_its_name(mds: MiniCluster, name: str) -> None:
    volume = (await attach(mds, NodeHolder(name))).volume
    assert list(mds.term.node_liveness.holdings()) == [name]
    assert diagnosis.volume(volume, pb.PlacementReply()).nodes == [name]
    assert attached_to_column(volume) == name
    check_node(mds.term.namespace.find("/a", 0), name, write=True)
    for component in COMPONENTS:
        with pytest.raises(InUse, match="attached to node"):
            await attach(mds, component)
    assert not holder_messages.is_held(await release(mds, None))


@pytest.mark.parametrize("method", ["AttachVolume", "ReleaseVolume"])
def test_node_certificate_can_neither_attach_nor_release(method: str) -> None:
    with pytest.raises(PermissionDenied):
        authorize(Caller(CallerRole.NODE, "curve-operator"), f"/curve.mds.v1.Namespace/{method}", None)


async def test_volume_of_a_component_cannot_be_deleted(mds: MiniCluster) -> None:
    await attach(mds, ObjectServerHolder("10.0.0.1:6900", "a1"))
    with pytest.raises(InUse, match=r"attached to object server 10\.0\.0\.1:6900"):
        await mds.term.namespace.delete("/a", 0, force=True)


async def test_change_of_a_standby_volumes_content_starts_an_epoch(mds: MiniCluster) -> None:
    first = await attach(mds, ReplicationHolder("db", Reverting("1")))
    second = await attach(mds, ReplicationHolder("db", Reverting("2")), from_holder=first.volume.holder)
    assert second.epoch > first.epoch


async def test_component_can_neither_join_nor_release_a_shared_volume(mds: MiniCluster) -> None:
    await attach(mds, NodeHolder("n1"), sharing=pb.SHARING_AUTOMATIC)
    for component in COMPONENTS:
        with pytest.raises(InvalidArgument, match="only nodes"):
            await attach(mds, component, sharing=pb.SHARING_AUTOMATIC)
        assert holder_messages.list_nodes(await release(mds, holder_messages.encode(component))) == ["n1"]


async def test_only_a_replication_is_exempt_from_the_checks_of_a_snapshot(mds: MiniCluster) -> None:
    volume = (await attach(mds, NodeHolder("n1"))).volume
    request = snapshots_pb2.CreateRequest(volumes=[VOLUME], name="s", holder=volume.holder)
    with pytest.raises(InvalidArgument, match="only a replication"):
        await SnapshotsService(leadership(mds)).Create(request, CALL)


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "n1"},
        {"kind": 99},
        {"kind": pb.HOLDER_KIND_NODE},
        {"kind": pb.HOLDER_KIND_OBJECT_SERVER, "nonce": "a1"},
        {"kind": pb.HOLDER_KIND_TASK, "term": 7},
        {"kind": pb.HOLDER_KIND_REPLICATION, "name": "db"},
        {"kind": pb.HOLDER_KIND_REPLICATION, "name": "db", "content": {"kind": pb.CONTENT_KIND_AT_POINT}},
    ],
    ids=str,
)
async def test_invalid_holder_is_neither_stored_nor_taken_for_any_holder(
    mds: MiniCluster, fields: dict[str, Any]
) -> None:
    await attach(mds, NodeHolder("n1"))
    invalid = pb.Holder(**fields)
    with pytest.raises(InvalidArgument):
        await release(mds, invalid)
    request = pb.AttachVolumeRequest(volume=VOLUME, holder=invalid, force=True)
    with pytest.raises(InvalidArgument):
        await NamespaceService(leadership(mds)).AttachVolume(request, CALL)
    assert mds.term.namespace.find("/a", 0).holder == NodeHolder("n1")
