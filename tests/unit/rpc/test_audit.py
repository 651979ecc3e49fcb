"""Test the audit log on real gRPC servers with TLS, whose handlers only return canned replies."""

import io
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import structlog
from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from grpc import method_handlers_generic_handler, unary_unary_rpc_method_handler

from curve_operator.pki import authority
from curve_storage.errors import CurveError, NotFound, NotLeader, PermissionDenied
from curve_storage.mds.api.authorization import AuthorizationInterceptor
from curve_storage.proto import (
    backups_pb2,
    filesystems_pb2,
    mds_pb2,
    mds_pb2_grpc,
    metadata_pb2,
    replications_pb2,
    snapshots_pb2,
)
from curve_storage.rpc import audit
from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.relay import RelayService
from curve_storage.rpc.server import create_server, listen
from curve_storage.startup.config import TlsFiles
from curve_storage.telemetry import logs
from curve_storage.telemetry.logs import CLAIMED_USER_VARIABLE
from curve_storage.wire.tls import SERVER_NAME

METHODS = {
    f"/{service.full_name}/{method.name}": method
    for module in (backups_pb2, filesystems_pb2, mds_pb2, metadata_pb2, replications_pb2, snapshots_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
RELAY = "/curve.mds.v1.Relay/Call"
DELETE = "/curve.mds.v1.Namespace/DeleteVolume"
OPEN = "/curve.mds.v1.Namespace/OpenVolume"
SECRET = "hunter2"
NAMES = {
    "mds": [SERVER_NAME, "curve:administrator"],
    "admin": ["curve:administrator"],
    "a": ["curve:node:a"],
    "b": ["curve:node:b"],
}


class Cluster:
    """A leader that serves every method, a standby that relays to it, a client for each certificate, and their log."""

    def __init__(self, output: io.StringIO) -> None:
        self.output = output
        self.now = 0.0
        self.replies: dict[str, Any] = {}
        """The reply or error of each method. The default is an empty reply."""
        self.clients: dict[str, MdsClient] = {}
        self.tls: dict[str, TlsFiles] = {}
        self.leader = ""
        self.standby = ""

    def handler(self, name: str, method: MethodDescriptor) -> Any:
        async def respond(request: Any, context: Any) -> Any:
            reply = self.replies.get(name, mds_pb2.Empty())
            if isinstance(reply, Exception):
                raise reply
            return reply

        request_type = message_factory.GetMessageClass(method.input_type)
        return unary_unary_rpc_method_handler(respond, request_type.FromString, lambda reply: reply.SerializeToString())

    async def call(self, caller: str, method: str, request: Any = None, on_behalf: str = "") -> None:
        encoded = b"" if request is None else request.SerializeToString()
        await self.clients[caller].call_instance(self.leader, method, encoded, 30, on_behalf)

    @property
    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.output.getvalue().splitlines()]


@pytest.fixture
def output(monkeypatch: pytest.MonkeyPatch) -> Iterator[io.StringIO]:
    """Send the audit log through the rate limiter that all lines of a daemon pass."""
    with io.StringIO() as stream:
        processors = [logs.RateLimiter(), structlog.processors.JSONRenderer()]
        logger = structlog.wrap_logger(
            structlog.WriteLogger(stream), processors, structlog.BoundLogger, source=logs.AUDIT_SOURCE
        )
        monkeypatch.setattr(audit, "_log", logger)
        yield stream


@pytest.fixture
async def cluster(tmp_path: Path, output: io.StringIO) -> AsyncIterator[Cluster]:
    issuer = authority.new_authority("test", datetime.now(UTC))
    (tmp_path / "ca").write_bytes(issuer.bundle())
    tls = {}
    for name, sans in NAMES.items():
        pair = authority.issue(issuer, name, sans, datetime.now(UTC))
        tls[name] = TlsFiles(ca=tmp_path / "ca", cert=tmp_path / f"{name}.crt", key=tmp_path / f"{name}.key")
        tls[name].cert.write_bytes(pair.cert)
        tls[name].key.write_bytes(pair.key)
    made = Cluster(output)
    made.tls = tls
    leader, standby = (
        create_server(
            interceptors=[audit.AuditInterceptor(lambda: made.now), AuthorizationInterceptor(require_role=True)]
        )
        for _ in range(2)
    )
    for name, method in METHODS.items():
        handlers = {method.name: made.handler(name, method)}
        leader.add_generic_rpc_handlers([method_handlers_generic_handler(name.split("/")[1], handlers)])
    made.leader = f"127.0.0.1:{listen(leader, '127.0.0.1:0', tls['mds'])}"
    made.standby = f"127.0.0.1:{listen(standby, '127.0.0.1:0', tls['mds'])}"
    relay = RelayService(lambda: made.leader, made.standby, tls["mds"])
    mds_pb2_grpc.add_RelayServicer_to_server(relay, standby)
    await leader.start()
    await standby.start()
    made.clients = {name: MdsClient([made.leader], tls=files) for name, files in tls.items()}
    yield made
    for each in (relay, *made.clients.values()):
        await each.close()
    await leader.stop(0)
    await standby.stop(0)


def deletion(path: str) -> mds_pb2.DeleteVolumeRequest:
    return mds_pb2.DeleteVolumeRequest(volume=mds_pb2.VolumeRef(path=path), force=True)


async def test_change_is_logged_with_its_caller_and_request(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CLAIMED_USER_VARIABLE, "zoë\n")
    await cluster.clients["admin"].namespace.DeleteVolume(deletion("/db"))
    (line,) = cluster.lines
    assert line.pop("address").startswith("127.0.0.1:")
    assert line == {
        "source": "audit",
        "event": "served a change",
        "method": DELETE,
        "caller": "curve:administrator",
        "certificate": "admin",
        "claimed_user": "zoë\n",
        "request": {"volume": {"path": "/db"}, "force": True},
        "result": "ok",
    }


async def test_every_method_is_logged_unless_it_is_listed_as_routine(cluster: Cluster) -> None:
    for name in METHODS:
        await cluster.call("admin", name)
    assert {line["method"] for line in cluster.lines} == METHODS.keys() - audit.ROUTINE
    assert METHODS.keys() >= audit.ROUTINE
    assert not [name for name, method in METHODS.items() if method.client_streaming or method.server_streaming]


async def test_failed_change_is_logged_unless_the_instance_is_a_standby(cluster: Cluster) -> None:
    for error in (NotLeader("standby"), NotFound(SECRET)):
        cluster.replies[DELETE] = error
        with pytest.raises(type(error)):
            await cluster.call("admin", DELETE)
    assert [line["result"] for line in cluster.lines] == [NotFound.code]
    assert SECRET not in cluster.output.getvalue()


@pytest.mark.parametrize(
    "method", [name for name, method in METHODS.items() if "data_key" in method.output_type.fields_by_name]
)
async def test_release_of_a_data_key_is_logged_without_the_key(cluster: Cluster, method: str) -> None:
    reply_type = message_factory.GetMessageClass(METHODS[method].output_type)
    for key in (b"", SECRET.encode()):
        cluster.replies[method] = reply_type(data_key=key)
        await cluster.call("admin", method)
    (line,) = (each for each in cluster.lines if each["event"] == "released a data key")
    assert line["key_of"].startswith(("volume", "file system"))
    assert SECRET not in cluster.output.getvalue()


def test_no_reply_has_a_data_key_where_the_audit_log_would_miss_it() -> None:
    def nested_types(message: Descriptor) -> Iterator[Descriptor]:
        for field in message.fields:
            if field.message_type is not None and field.message_type != message:
                yield field.message_type
                yield from nested_types(field.message_type)

    nested = {each for method in METHODS.values() for each in nested_types(method.output_type)}
    assert nested and not [each.name for each in nested if "data_key" in each.fields_by_name]


async def test_secrets_in_requests_are_hidden(cluster: Cluster) -> None:
    creation = filesystems_pb2.CreateRequest(
        name="shared",
        store=f"s3://user:{SECRET}@bucket/files?signature={SECRET}",
        store_options={"any": SECRET},
        key_record=SECRET.encode(),
    )
    await cluster.call("admin", "/curve.filesystems.v1.Filesystems/Create", creation)
    registration = mds_pb2.RegisterChunkServerRequest(secret=SECRET)
    await cluster.call("admin", "/curve.mds.v1.Topology/RegisterChunkServer", registration)
    assert [line["request"].get("store") for line in cluster.lines] == ["s3://bucket/files", None]
    assert SECRET not in cluster.output.getvalue()


async def test_flood_of_refused_calls_is_limited_and_hides_no_other_caller(cluster: Cluster) -> None:
    async def refuse(caller: str, path: str) -> None:
        with pytest.raises(PermissionDenied):
            await cluster.call(caller, DELETE, deletion(path))

    for index in range(50):
        await refuse("a", f"/{index}" * 5000)
    await refuse("b", "/db")
    cluster.now += 60
    await refuse("a", "/db")
    assert {line["event"] for line in cluster.lines} == {"refused a call"}
    assert [line["caller"] for line in cluster.lines] == [*["curve:node:a"] * 20, "curve:node:b", "curve:node:a"]
    assert cluster.lines[-1]["suppressed"] == 30
    assert len(cluster.output.getvalue()) < 10_000


async def test_no_successful_change_of_an_administrator_is_dropped(cluster: Cluster) -> None:
    count = logs.RateLimiter.BURST + 10
    for _ in range(count):
        await cluster.call("admin", DELETE)
    assert len(cluster.lines) == count


async def test_repeated_release_of_one_key_does_not_hide_that_of_another(cluster: Cluster) -> None:
    for volume in (*[1] * 30, 2):
        cluster.replies[OPEN] = mds_pb2.OpenVolumeReply(volume=mds_pb2.Volume(id=volume), data_key=b"key")
        await cluster.call("a", OPEN)
    assert [line["key_of"] for line in cluster.lines] == [*["volume 1"] * 20, "volume 2"]


async def test_relayed_call_is_logged_once_with_its_original_caller(cluster: Cluster) -> None:
    cluster.replies[OPEN] = mds_pb2.OpenVolumeReply(data_key=b"key")
    request = mds_pb2.RelayRequest(method=OPEN).SerializeToString()
    async with tcp_channel(cluster.standby, read_credentials(cluster.tls["a"])) as channel:
        await channel.unary_unary(RELAY)(request, metadata=[(audit.USER_KEY, "alice")], timeout=30)
    (line,) = cluster.lines
    assert (line["certificate"], line["relayed_for"], line["claimed_user"]) == ("mds", "curve:node:a", "alice")
    assert line["relayed_from"].startswith("127.0.0.1:") and line["relayed_from"] != line["address"]


async def test_node_cannot_blame_another_caller(cluster: Cluster) -> None:
    with suppress(CurveError):
        await cluster.call("a", DELETE, on_behalf="curve:node:b")
    (line,) = cluster.lines
    assert line["caller"] == "curve:node:a" and "relayed_for" not in line
