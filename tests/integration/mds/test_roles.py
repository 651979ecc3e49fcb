"""Test role-based authorization on two real MDS processes, with TLS certificates issued as by the operator."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from curve_operator.pki import authority as tls
from curve_storage.client import node_certificate
from curve_storage.dashboard.backend import Action, ActionKind, User
from curve_storage.dashboard.local import CommandActions
from curve_storage.diagnosis.collect import collect_state
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import CurveError, Fenced, PermissionDenied, Unauthenticated, Unavailable
from curve_storage.mds.api.authorization import RULES
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import filesystems_pb2 as files
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.rpc.caller_identity import CallerRole
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from curve_storage.units import GiB
from curve_storage.wire.tls import SERVER_NAME, build_context
from curve_storage.wire.token import TokenVerifier
from tests.integration.mds.conftest import FakeChunkServer, Groups
from tests.support.etcd_cluster import EtcdCluster

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(180),
    pytest.mark.slow,
]
NAMES = {
    "mds": [SERVER_NAME, "curve:administrator"],
    "admin": ["curve:administrator"],
    "viewer": ["curve:viewer"],
    "chunkserver": [SERVER_NAME],
    "a": ["curve:node:a"],
    "b": ["curve:node:b"],
    SERVER_NAME: [f"curve:node:{SERVER_NAME}"],
    "shared": [],
}
RELAY = "/curve.mds.v1.Relay/Call"


@pytest.fixture
def certificates(tmp_path: Path) -> dict[str, TlsFiles]:
    now = datetime.now(UTC)
    made = {}
    authority = tls.new_authority("test", now)
    for name, sans in NAMES.items():
        pair = tls.issue(authority, name, sans, now)
        directory = tmp_path / "tls" / name
        directory.mkdir(parents=True)
        made[name] = TlsFiles(ca=directory / "ca.crt", cert=directory / "tls.crt", key=directory / "tls.key")
        made[name].ca.write_bytes(authority.bundle())
        made[name].cert.write_bytes(pair.cert)
        made[name].key.write_bytes(pair.key)
    return made


@pytest.fixture
def trio(make_trio: Callable[..., Any], etcd: EtcdCluster, certificates: dict[str, TlsFiles]) -> Any:
    made = make_trio(etcd.endpoints, 2, tls=certificates["mds"].model_dump(mode="json"), require_role=True)
    made.addresses = [member.address for member in made.members]
    made.client = lambda: MdsClient(made.addresses, tls=certificates["chunkserver"])
    made.server_tls = certificates["chunkserver"]
    made.start()
    return made


@pytest.fixture
async def clients(trio: Any, certificates: dict[str, TlsFiles]) -> AsyncIterator[dict[str, MdsClient]]:
    made = {name: MdsClient(trio.addresses, tls=each) for name, each in certificates.items()}
    await trio.leader(made["admin"], 90)
    yield made
    for each in made.values():
        await each.close()


@pytest.fixture
def client(clients: dict[str, MdsClient]) -> MdsClient:
    return clients["admin"]


class FakeMetaserver(FakeChunkServer):
    def registration(self) -> pb.RegisterChunkServerRequest:
        request = super().registration()
        request.kind = pb.POOL_KIND_META
        return request


async def test_each_certificate_role_is_limited_to_its_own_methods_and_resources(
    trio: Any, clients: dict[str, MdsClient], storage: Any, certificates: dict[str, TlsFiles], tmp_path: Path
) -> None:
    """The `storage` fixture has already registered and sent heartbeats with a server certificate."""
    await calls_by_role(trio, clients)
    await volumes(trio, clients)
    await volumes_of_object_servers(clients)
    state = await collect_state(clients["viewer"], certificates["viewer"], [])
    assert state.volumes and state.replica_sets and state.unknown.keys() == {"backups", "scrapes"}
    await storage.stop()
    metaserver = FakeMetaserver(trio, Groups(), "m")
    try:
        await metaserver.start()
        await filesystems(clients)
    finally:
        await metaserver.stop()
    await change_of_certificate(trio, certificates, tmp_path / "node")


async def test_audit_log_names_the_user_of_a_dashboard_action(
    trio: Any, client: MdsClient, certificates: dict[str, TlsFiles], tmp_path: Path
) -> None:
    config = tmp_path / "client.yaml"
    config.write_text(json.dumps({"mds": trio.addresses, "tls": certificates["admin"].model_dump(mode="json")}))
    action = Action(kind=ActionKind.EXPAND, target="/absent", numbers={"size": GiB})
    with pytest.raises(CurveError, match="absent"):
        await CommandActions(config).run(User(name="alice"), action, ClusterState(time=0))
    lines = [line for member in trio.members for line in member.log.read_text().splitlines()]
    (line,) = (json.loads(each) for each in lines if '"source": "audit"' in each and "alice" in each)
    assert line["method"].endswith("/ExtendVolume") and line["request"]["volume"] == {"path": "/absent"}
    assert (line["caller"], line["claimed_user"]) == ("curve:administrator", "alice")


async def refusal(call: Any) -> type[CurveError] | None:
    """Await the call and return the type of the error that it raises, or None if it succeeds."""
    try:
        await call
    except CurveError as error:
        return Unavailable if isinstance(error, Unavailable) else type(error)
    return None


async def calls_by_role(trio: Any, clients: dict[str, MdsClient]) -> None:
    leader = (await trio.leader(clients["admin"])).address
    (other,) = set(trio.addresses) - {leader}
    while await refusal(clients["admin"].call_instance(other, RELAY, _relayed("/curve.mds.v1.Admin/GetStatus"), 5)):
        # Wait until the standby knows the leader.
        await asyncio.sleep(0.2)
    open_to = {
        "viewer": "GetStatus GetPlacement Locate List ListDirectory ListTrash ListPools ListServers "
        "ListChunkServers ListCopysets",
        "a": "GetVolume OpenVolume RefreshSession CloseVolume GetSegment GetCopysets "
        "AcquireVolume Filesystems/Get OpenMount ReleaseMount PollFlushes FinishFlush ReportBrokenVolumes Fetch "
        "ReportRefusal ListNodeMounts",
        "chunkserver": "RegisterChunkServer Report GetCopysets ListPools ExtendVolume "
        "GetVolume AttachVolume ReleaseVolume OpenVolume RefreshSession CloseVolume GetSegment Fetch",
    }
    for method in RULES.keys() - {RELAY}:
        assert await refusal(clients["shared"].call_instance(leader, method, b"", 10)) is Unauthenticated, method
        for name, allowed in open_to.items():
            if not any(method.endswith(f"/{each}") or method.endswith(f".{each}") for each in allowed.split()):
                assert await refusal(clients[name].call_instance(leader, method, b"", 10)) is PermissionDenied, (
                    name,
                    method,
                )
                assert await refusal(clients[name].call_instance(other, RELAY, _relayed(method), 10)), (name, method)
    listing = "/curve.mds.v1.Topology/ListChunkServers"
    assert await clients["admin"].call_instance(other, RELAY, _relayed(listing), 10)
    for name in open_to:
        expected = None if name == "viewer" else PermissionDenied
        assert await refusal(clients[name].call_instance(other, RELAY, _relayed(listing), 10)) is expected
        for address, method, request in ((leader, listing, b""), (other, RELAY, _relayed(listing))):
            assert (
                await refusal(clients[name].call_instance(address, method, request, 10, "curve:administrator"))
                is Unavailable
            )
    assert await refusal(clients["shared"].call_instance(other, RELAY, _relayed(listing), 10)) is Unauthenticated


def _relayed(method: str, request: Any = None) -> bytes:
    return pb.RelayRequest(method=method, request=request.SerializeToString() if request else b"").SerializeToString()


async def volumes(trio: Any, clients: dict[str, MdsClient]) -> None:
    admin, a, b = (clients[name].namespace for name in ("admin", "a", "b"))
    number = (await admin.CreateVolume(pb.CreateVolumeRequest(path="/v", size=2 * GiB))).volume.id
    ref = pb.VolumeRef(id=number)
    writing = pb.OpenVolumeRequest(volume=ref, rights=pb.RIGHTS_READ_WRITE)
    assert await refusal(a.OpenVolume(writing)) is Fenced, "it is attached to nobody"
    await admin.AttachVolume(pb.AttachVolumeRequest(volume=ref, holder=holder_messages.for_node("a")))
    opened = await a.OpenVolume(writing)
    token = TokenVerifier(trio.keyring).verify(opened.token)
    assert (token.kind, token.number) == ("volume", number)
    writer = {"volume_id": number, "session": opened.session, "epoch": opened.epoch}

    def uses(node: Any) -> list[Any]:
        return [
            node.GetVolume(pb.GetVolumeRequest(volume=pb.VolumeRef(path="/v"))),
            node.RefreshSession(pb.RefreshSessionRequest(volume_id=number, session=opened.session)),
            node.GetSegment(pb.GetSegmentRequest(allocate=True, **writer)),
            node.GetSegment(pb.GetSegmentRequest(volume_id=number)),
            node.OpenVolume(pb.OpenVolumeRequest(volume=ref)),
        ]

    assert [await refusal(call) for call in uses(b)] == [Fenced] * 5, "even with the other's session"
    assert [await refusal(call) for call in uses(a)] == [None] * 5
    leader = (await trio.leader(clients["admin"])).address
    (other,) = set(trio.addresses) - {leader}
    passed_on = _relayed("/curve.mds.v1.Namespace/OpenVolume", pb.OpenVolumeRequest(volume=ref))
    assert await refusal(clients["b"].call_instance(other, RELAY, passed_on, 10)) is Fenced
    assert await refusal(clients["a"].call_instance(other, RELAY, passed_on, 10)) is None
    await admin.ReleaseVolume(pb.ReleaseVolumeRequest(volume=ref))
    assert [await refusal(call) for call in uses(a)] == [Fenced] * 5
    await a.CloseVolume(pb.CloseVolumeRequest(volume_id=number, session=opened.session))

    number = (await admin.CreateVolume(pb.CreateVolumeRequest(path="/r", size=GiB))).volume.id
    ref = pb.VolumeRef(id=number)
    await admin.AttachVolume(pb.AttachVolumeRequest(volume=ref, holder=holder_messages.for_node("b"), read_only=True))
    reading = await b.OpenVolume(pb.OpenVolumeRequest(volume=ref))
    await b.RefreshSession(pb.RefreshSessionRequest(volume_id=number, session=reading.session))
    made_up = f"w.{reading.epoch}.{reading.generation}.{0:016x}"
    for call in (
        b.OpenVolume(pb.OpenVolumeRequest(volume=ref, rights=pb.RIGHTS_READ_WRITE)),
        b.RefreshSession(pb.RefreshSessionRequest(volume_id=number, session=made_up)),
        b.GetSegment(pb.GetSegmentRequest(volume_id=number, allocate=True, session=made_up, epoch=reading.epoch)),
    ):
        assert await refusal(call) is PermissionDenied


async def volumes_of_object_servers(clients: dict[str, MdsClient]) -> None:
    admin = clients["admin"].namespace
    server = clients["chunkserver"].namespace
    for path, labels, expected in (("/other", {}, PermissionDenied), ("/store", {VOLUME_LABEL: "f"}, None)):
        number = (await admin.CreateVolume(pb.CreateVolumeRequest(path=path, size=GiB, labels=labels))).volume.id
        ref = pb.VolumeRef(path=path)
        await admin.AttachVolume(pb.AttachVolumeRequest(volume=ref, holder=holder_messages.for_node("s")))
        opened = await admin.OpenVolume(pb.OpenVolumeRequest(volume=ref, rights=pb.RIGHTS_READ_WRITE))
        requests = {
            "GetVolume": pb.GetVolumeRequest(volume=ref),
            "RefreshSession": pb.RefreshSessionRequest(volume_id=number, session=opened.session),
            "GetSegment": pb.GetSegmentRequest(volume_id=number),
            "CloseVolume": pb.CloseVolumeRequest(volume_id=number, session=opened.session),
            "OpenVolume": pb.OpenVolumeRequest(volume=ref),
            "ExtendVolume": pb.ExtendVolumeRequest(volume=ref, size=GiB),
            "ReleaseVolume": pb.ReleaseVolumeRequest(volume=ref),
            "AttachVolume": pb.AttachVolumeRequest(volume=ref, holder=holder_messages.for_node("t")),
        }
        of_servers = {
            method for method, roles in RULES.items() if CallerRole.SERVER in roles and ".Namespace/" in method
        }
        assert {method.rpartition("/")[2] for method in of_servers} == requests.keys(), "each narrows by itself"
        for method, request in requests.items():
            assert await refusal(getattr(server, method)(request)) is expected, method


async def filesystems(clients: dict[str, MdsClient]) -> None:
    admin, a, b = (clients[name].filesystems for name in ("admin", "a", "b"))
    pool = pb.CreatePoolRequest(name="fs_meta", replicas=1, copysets=1, kind=pb.POOL_KIND_META)
    await clients["admin"].topology.CreatePool(pool, timeout=30)
    made = await admin.Create(files.CreateRequest(name="f", store="s3://b", store_options={"secret_access_key": "s"}))
    await admin.FinishCreation(files.IdRequest(id=made.filesystem.id))

    def mount(number: int, node: str, *, again: bool = False) -> files.MountRequest:
        return files.MountRequest(name="f", mount=files.Mount(id=number, node=node), again=again)

    name = files.NameRequest(name="f")
    # Simulate a mount that was opened before nodes had their own certificates.
    await admin.OpenMount(mount(9, "b"))
    assert (await b.OpenMount(mount(9, "b", again=True))).token
    assert await refusal(a.OpenMount(mount(1, "a"))) is await refusal(a.Get(name)) is PermissionDenied
    await admin.Publish(files.PublishRequest(name="f", add=["a"]))
    assert (await a.OpenMount(mount(1, "a"))).store_options["secret_access_key"] == "s"
    seen = await a.Get(name)
    assert [each.id for each in seen.mounts] == [1] and not seen.nodes
    assert [each.id for each in (await a.ListNodeMounts(files.NodeRequest(node="a"))).mounts] == [1]
    for call in (
        b.OpenMount(mount(2, "b")),
        b.OpenMount(mount(2, "a")),
        a.OpenMount(mount(2, "b")),
        b.OpenMount(mount(1, "b", again=True)),
        b.OpenMount(mount(1, "a")),
        b.ReleaseMount(files.ReleaseRequest(mount_id=1)),
        b.ListNodeMounts(files.NodeRequest(node="a")),
    ):
        assert await refusal(call) is PermissionDenied
    await admin.Publish(files.PublishRequest(name="f", remove=["a"]))
    assert (await a.OpenMount(mount(1, "a", again=True))).token, "it may have data to store"
    await a.ReleaseMount(files.ReleaseRequest(mount_id=1))
    assert await refusal(a.OpenMount(mount(1, "a"))) is PermissionDenied


async def change_of_certificate(trio: Any, certificates: dict[str, TlsFiles], directory: Path) -> None:
    """Check that a running client switches from the shared certificate to its node's certificate."""
    running = MdsClient(trio.addresses, tls=node_certificate.tls_files_with_fallback(certificates["shared"], directory))
    request = pb.GetVolumeRequest(volume=pb.VolumeRef(path="/r"))
    assert await refusal(running.namespace.GetVolume(request)) is Unauthenticated
    for node, expected in (("a", Fenced), ("b", None)):
        node_certificate.store(directory, certificates[node].cert.read_bytes(), certificates[node].key.read_bytes())
        assert await refusal(running.namespace.GetVolume(request)) is expected
    await running.close()


@pytest.mark.parametrize("name", [SERVER_NAME, "admin", "chunkserver"])
async def test_only_server_certificate_is_trusted_as_server(certificates: dict[str, TlsFiles], name: str) -> None:
    """A node certificate is rejected even if the node is named after the servers' common name."""
    server = create_server()
    port = listen(server, "127.0.0.1:0", certificates[name])
    await server.start()
    client = MdsClient([f"127.0.0.1:{port}"], tls=certificates["a"])
    answer = await refusal(client.call_instance(client.address, "/curve.mds.v1.Admin/GetStatus", b"", 10))
    assert (answer is Unavailable) == (name != "chunkserver")
    await client.close()
    await server.stop(0)

    context = build_context(certificates[name], "server")
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context) as data_port:
        address = data_port.sockets[0].getsockname()
        trust = build_context(certificates["a"], "client")
        try:
            (await asyncio.open_connection(*address, ssl=trust, server_hostname=SERVER_NAME))[1].close()
        except ssl.SSLCertVerificationError:
            assert name != "chunkserver"
        else:
            assert name == "chunkserver"
