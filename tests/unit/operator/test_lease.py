"""Tests for leader election on a Lease with skewed clocks, conflicts, pauses and API errors."""

import asyncio
import copy
import random
from pathlib import Path
from typing import Any, cast

import pytest
from aiohttp import test_utils, web

from curve_kube import credentials, direct
from curve_kube import leader_election as module
from curve_kube.client import KubeClient
from curve_kube.leader_election import LEASE_DURATION, RENEW_DEADLINE, LeaderElector, LeaseObservation, decide
from curve_kube.objects.core import Lease
from curve_kube.objects.decoding import from_manifest
from curve_operator.runtime.process import OperatorProcess
from curve_storage.clock import ManualClock
from curve_storage.errors import Aborted, AlreadyExists, PermissionDenied, Unavailable
from tests.support.fake_api_server import FakeApiServer
from tests.support.service_account import serving_context


class FakeApi:
    """A fake API server that stores one Lease with optimistic locking. While `down` is set, every call fails."""

    def __init__(self) -> None:
        self.object: dict[str, Any] | None = None
        self.version = 0
        self.down = False
        self.failed_call = asyncio.Event()

    async def get_manifest(self, kind: type[Lease], name: str, namespace: str) -> dict[str, Any] | None:
        assert (kind, name, namespace) == (Lease, "l", "n")
        self._check()
        return copy.deepcopy(self.object)

    async def create(self, kind: type[Lease], manifest: dict[str, Any]) -> dict[str, Any]:
        self._check()
        if self.object is not None:
            raise AlreadyExists("exists")
        return self._store(manifest)

    async def replace(self, kind: type[Lease], manifest: dict[str, Any]) -> dict[str, Any]:
        self._check()
        if self.object is None or manifest["metadata"].get("resourceVersion") != str(self.version):
            raise Aborted("conflict")
        return self._store(manifest)

    def _check(self) -> None:
        if self.down:
            self.failed_call.set()
            raise Unavailable("no API server")

    def _store(self, manifest: dict[str, Any]) -> dict[str, Any]:
        self.version += 1
        self.object = copy.deepcopy(manifest)
        self.object["metadata"]["resourceVersion"] = str(self.version)
        return self.object


def candidate(api: FakeApi, name: str, start: float = 0.0) -> tuple[LeaderElector, ManualClock]:
    clock = ManualClock(start)
    return LeaderElector(cast(KubeClient, api), clock, name="l", namespace="n", identity=name), clock


async def test_second_candidate_waits_until_lease_expires() -> None:
    api = FakeApi()
    one, _ = candidate(api, "one")
    two, clock = candidate(api, "two", 5000)
    assert await one.try_acquire_or_renew() and one.is_leader()
    assert not await two.try_acquire_or_renew() and not two.is_leader()
    clock.advance(LEASE_DURATION - 0.1)
    assert not await two.try_acquire_or_renew()
    clock.advance(0.2)
    assert await two.try_acquire_or_renew() and two.is_leader()
    assert api.object is not None and api.object["spec"]["leaseTransitions"] == 1


async def test_renewal_resets_other_candidates_wait() -> None:
    api = FakeApi()
    one, first = candidate(api, "one")
    two, clock = candidate(api, "two")
    assert await one.try_acquire_or_renew()
    assert not await two.try_acquire_or_renew()
    clock.advance(LEASE_DURATION - 1)
    first.advance(LEASE_DURATION - 1)
    assert await one.try_acquire_or_renew()
    clock.advance(2)
    assert not await two.try_acquire_or_renew()


async def test_holder_stops_leading_before_another_candidate_can_acquire_lease() -> None:
    """This is the worst case, in which the other candidate saw the last renewal at the moment it was sent."""
    api = FakeApi()
    one, first = candidate(api, "one")
    two, second = candidate(api, "two")
    assert await one.try_acquire_or_renew()
    assert not await two.try_acquire_or_renew()
    assert RENEW_DEADLINE < LEASE_DURATION
    for clock in (first, second):
        clock.advance(RENEW_DEADLINE)
    assert not one.is_leader()
    assert not await two.try_acquire_or_renew()


async def test_released_lease_can_be_acquired_immediately() -> None:
    api = FakeApi()
    one, _ = candidate(api, "one")
    two, _ = candidate(api, "two")
    assert await one.try_acquire_or_renew()
    await one.release()
    assert not one.is_leader()
    assert await two.try_acquire_or_renew()
    await one.release()
    assert two.is_leader()


async def test_every_write_of_the_lease_waits_as_long_as_the_caller_chose() -> None:
    api = FakeApiServer()
    kube = KubeClient(api, slow_timeout=42)
    one = LeaderElector(kube, ManualClock(0), name="l", namespace="n", identity="a")
    for _ in ("create", "renew"):
        assert await one.try_acquire_or_renew()
    await one.release()
    assert [request.read_timeout for request in api.requests if request.method != "GET"] == [42, 42, 42]


async def test_renewal_keeps_the_fields_that_curve_does_not_read() -> None:
    api = FakeApi()
    api.object = {"metadata": {"resourceVersion": "0", "annotations": {"a": "b"}}, "spec": {"strategy": "Other"}}
    assert await candidate(api, "one")[0].try_acquire_or_renew()
    assert (api.object["metadata"]["annotations"], api.object["spec"]["strategy"]) == ({"a": "b"}, "Other")


@pytest.mark.virtual_time
async def test_operator_becomes_leader_if_a_write_takes_longer_than_the_read_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        if request.method == "POST":
            await asyncio.sleep(2 * direct.READ_TIMEOUT)
            return web.json_response(await request.json())
        if request.path.endswith("/curveclusters"):
            return web.json_response({"message": "forbidden"}, status=403)
        return web.json_response({"message": "not found"}, status=404)

    server = test_utils.RawTestServer(respond)
    await server.start_server(ssl=serving_context(tmp_path))
    (tmp_path / "token").write_text("token")
    monkeypatch.setattr(credentials, "_SERVICE_ACCOUNT_DIRECTORY", tmp_path)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    monkeypatch.setattr(direct, "READ_TIMEOUT", 0.2)
    operator = OperatorProcess("curve:test", ["n"], lease_namespace="n", identity="a", http=("127.0.0.1", 0))
    async with server:
        # Only the leader lists the clusters. The refusal of that list ends it before it starts its watches.
        with pytest.raises(PermissionDenied):
            await asyncio.wait_for(operator.run(asyncio.Event()), 30)


async def test_only_one_of_two_concurrent_candidates_wins() -> None:
    api = FakeApi()
    api.object = {"metadata": {"resourceVersion": "0"}, "spec": {}}
    got = await asyncio.gather(*(candidate(api, name)[0].try_acquire_or_renew() for name in "abcde"))
    assert got.count(True) == 1


async def test_renewal_loop_reports_lost_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RENEW_INTERVAL", 0.001)
    api = FakeApi()
    one, clock = candidate(api, "one")
    assert await one.try_acquire_or_renew()
    task = asyncio.create_task(one.keep_renewing())
    api.down = True
    await asyncio.wait_for(api.failed_call.wait(), 30)
    assert not task.done(), "a brief outage of the API server must not end the leadership"
    clock.advance(RENEW_DEADLINE)
    await asyncio.wait_for(task, 30)


async def test_hanging_renewal_is_abandoned_before_lease_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RENEW_INTERVAL", 0.001)
    api = FakeApi()
    one, clock = candidate(api, "one")
    assert await one.try_acquire_or_renew()
    monkeypatch.setattr(api, "get_manifest", lambda *_: asyncio.Event().wait())
    clock.advance(LEASE_DURATION - 2.1)
    await asyncio.wait_for(one.keep_renewing(), 2.1)


async def test_renewal_loop_detects_takeover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RENEW_INTERVAL", 0.001)
    api = FakeApi()
    one, _ = candidate(api, "one")
    assert await one.try_acquire_or_renew()
    assert api.object is not None
    api.object["spec"]["holderIdentity"] = "two"
    await asyncio.wait_for(one.keep_renewing(), 30)


@pytest.mark.parametrize("seed", range(30))
async def test_lease_never_has_two_holders(seed: int) -> None:
    """Renewals, pauses and API failures are random, and each candidate's clock runs at a slightly different rate."""
    chance = random.Random(seed)
    api = FakeApi()
    members = [(*candidate(api, f"m{index}", chance.uniform(0, 1e6)), chance.uniform(0.98, 1.02)) for index in range(3)]
    for _ in range(400):
        passed = chance.choice((0.1, 1.0, 4.0, 9.0))
        for _, clock, rate in members:
            clock.advance(passed * rate)
        api.down = chance.random() < 0.2
        one = chance.choice(members)[0]
        try:
            await one.try_acquire_or_renew()
        except Unavailable:
            pass
        assert sum(item.is_leader() for item, _, _ in members) <= 1


def test_decide_chooses_create_wait_take_or_renew() -> None:
    assert decide(None, "a", LeaseObservation(), 0)[0] == "create"
    held = from_manifest(Lease, {"spec": {"holderIdentity": "b", "renewTime": "t", "leaseDurationSeconds": 15}})
    step, seen = decide(held, "a", LeaseObservation(), 100)
    assert (step, seen.at) == ("wait", 100)
    assert decide(held, "a", seen, 116)[0] == "take"
    assert decide(held, "b", seen, 100)[0] == "renew"
