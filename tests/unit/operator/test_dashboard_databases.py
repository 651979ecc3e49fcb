"""Tests for reading the roles and lag of databases from the metrics that their pods serve."""

import json
from contextlib import AsyncExitStack
from functools import partial

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.dashboard import databases
from curve_storage.diagnosis.kube import Database, DatabaseMember

PRIMARY = 'patroni_primary{scope="db",name="db-0"} 1\npatroni_xlog_location{scope="db",name="db-0"} 5000\n'
STANDBY = "patroni_primary 0\npatroni_replica 1\npatroni_xlog_location 0\npatroni_xlog_replayed_location 4200\n"
HEARTBEAT = """
mysql_heartbeat_now_timestamp_seconds{server_id="1"} 1.7984570125e+09
mysql_heartbeat_stored_timestamp_seconds{server_id="1"} 1.798457e+09
"""


@pytest.fixture(autouse=True)
def tolerate_a_busy_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases, "TIMEOUT_SECONDS", 60)


async def release(chart: str, port_names: list[str], *replies: str) -> Database:
    """Return a release that has one server for each reply, and the pod of a Job."""

    async def reply(text: str, _request: web.BaseRequest) -> web.Response:
        return web.Response(text=text)

    metadata = {"namespace": "shop", "name": "db", "labels": {names.LABEL_NAME: chart, names.LABEL_INSTANCE: "db"}}
    pod = {"metadata": metadata, "status": {"phase": "Running", "podIP": "127.0.0.1"}}
    async with AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(RawTestServer(partial(reply, text))) for text in replies]
        ports = [[{"name": name, "containerPort": server.port} for name in port_names] for server in servers]
        pods = [{**pod, "spec": {"containers": [{"ports": each}]}} for each in [*ports, []]]
        (database,) = await databases.fetch_databases([from_manifest(Pod, pod) for pod in pods])
    return database


async def members(chart: str, port_name: str, *replies: str) -> list[DatabaseMember]:
    return (await release(chart, [port_name], *replies)).members


async def test_standby_lags_by_the_log_that_it_has_not_replayed() -> None:
    found = await members("curve-postgres", "patroni", STANDBY, PRIMARY)
    assert [(each.role, each.lag_bytes) for each in found] == [("replica", 800), ("primary", None)]


@pytest.mark.parametrize("reply", ["", "patroni_primary yes", "patroni_xlog_location +Inf", PRIMARY * 20000], ids=len)
async def test_role_and_lag_are_unknown_without_a_valid_reply_from_the_primary(reply: str) -> None:
    found = await members("curve-postgres", "patroni", STANDBY, reply)
    assert [(each.role, each.lag_bytes) for each in found] == [("replica", None), ("unknown", None)]


async def test_mysql_replica_lags_by_the_age_of_the_heartbeat() -> None:
    replies = [f"mysql_global_variables_read_only {value}{HEARTBEAT}" for value in (0, 1)]
    found = await members("curve-mariadb", "metrics", *replies, "mysql_up 0")
    assert [(each.role, each.lag_seconds) for each in found] == [
        ("primary", None),
        ("replica", 12.5),
        ("unknown", None),
    ]


async def test_most_expensive_valid_statements_of_all_members_are_kept() -> None:
    def reply(*seconds: float, calls: int = 1) -> str:
        return json.dumps([{"text": "x" * 2000, "calls": calls, "seconds": each, "pod": "forged"} for each in seconds])

    replies = reply(*range(20, 0, -2)), reply(*range(19, 0, -2)), reply(99, calls=0), reply(1e300), "[{}]", "text"
    found = (await release("curve-postgres", ["patroni", "monitor"], *replies)).statements
    assert [each.seconds for each in found] == list(range(20, 10, -1))
    assert {(len(each.text), each.pod) for each in found} == {(1000, "db")}
