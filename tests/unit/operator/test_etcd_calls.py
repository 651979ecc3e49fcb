"""Tests for handling etcd errors, against fake gRPC members."""

from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from aetcd import rpc
from grpc import aio

from curve_operator.clients import etcd
from curve_operator.model.actions import ChangeEtcd
from curve_operator.model.etcd_status import EtcdView, MemberStatus, ReportedMember


async def test_membership_change_is_retried_on_another_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "_channel", lambda _settings, _observed, address: aio.insecure_channel(address))
    asked: list[str] = []
    servers = []
    answers = {}
    for name in "abc":

        async def add(request: bytes, context: Any, name: str = name) -> bytes:
            asked.append(name)
            if name == "a":
                await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: unhealthy cluster")
            return bytes(rpc.MemberAddResponse().SerializeToString())

        methods = {"MemberAdd": grpc.unary_unary_rpc_method_handler(add)}
        servers.append(aio.server(handlers=[grpc.method_handlers_generic_handler("etcdserverpb.Cluster", methods)]))
        answers[name] = MemberStatus(f"127.0.0.1:{servers[-1].add_insecure_port('127.0.0.1:0')}")
        await servers[-1].start()
    view = EtcdView(members=tuple(ReportedMember(number, name) for number, name in enumerate("abc")), statuses=answers)
    settings = SimpleNamespace(etcd=SimpleNamespace(peer_port=1), etcd_url=lambda name, port: name)
    action = ChangeEtcd("add", answers["a"].address, "d", 0, "")
    try:
        assert await etcd.apply_change(cast(Any, settings), cast(Any, SimpleNamespace(etcd=view)), action)
        assert asked == ["a", "b"]
    finally:
        for server in servers:
            await server.stop(None)
