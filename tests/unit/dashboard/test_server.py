"""Authentication, the separation of tenants, escaping, outages and actions, over HTTP."""

import asyncio
import dataclasses
import re
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import ClientResponse, ClientSession, DummyCookieJar
from aiohttp.test_utils import TestClient, TestServer

from curve_storage.dashboard.backend import Action, ActionKind, Scope, User
from curve_storage.dashboard.pages import PAGE_SIZE, PAGES
from curve_storage.dashboard.server import MONITOR, create_app, serving
from curve_storage.dashboard.sessions import RECHECK_SECONDS, SESSION_SECONDS
from curve_storage.diagnosis import collect
from curve_storage.diagnosis.catalog import entries, make_finding
from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.model import ClusterState, Volume
from curve_storage.errors import NoBackupStore, Unavailable
from curve_storage.proto.backups_pb2 import LocateReply
from curve_storage.system.listener import MAX_CONNECTIONS
from curve_storage.units import GiB
from tests.support.dashboard import HOSTILE, Environment, two_tenants
from tests.support.idle_connections import idle_connections, is_closed
from tests.support.protection import NOW, Tenants, protected_cluster
from tests.unit.diagnosis.states import replication_metrics, scrape, with_dead_nodes

FORM = "application/x-www-form-urlencoded"
PUBLIC = {"/login", "/healthz", "/static"}


class Dashboard(Environment):
    client: TestClient

    async def request(self, user: str, method: str, path: str, **options: Any) -> ClientResponse:
        headers = options.pop("headers", {}) | ({"Authorization": f"Bearer {user}"} if user else {})
        return await self.client.request(method, path, headers=headers, allow_redirects=False, **options)

    async def get(self, user: str, path: str, **query: str) -> tuple[int, str]:
        async with await self.request(user, "GET", path, params=query) as reply:
            is_stream = reply.content_type == "text/event-stream"
            return reply.status, (await (reply.content.readline() if is_stream else reply.read())).decode("latin-1")

    async def json(self, user: str, page: str, /, **query: str) -> Any:
        return await (await self.request(user, "GET", f"/api/v1/{page}", params=query)).json()

    async def act(self, user: str, kind: str, **form: str) -> int:
        form = {"csrf": (await self.json(user, "session"))["csrf"], "confirmed": "1", **form}
        return (await self.request(user, "POST", f"/actions/{kind}", data=form)).status

    async def refresh(self, seconds: float = 5) -> None:
        await self.client.app[MONITOR].attempted.wait()
        self.clock.advance(seconds)
        await self.client.app[MONITOR].refresh()

    def paths(self, method: str = "GET") -> set[str]:
        """Return every path that is not public. They come from the router, so that a new route is tested too."""
        patterns = {route.resource.canonical for route in self.client.app.router.routes() if route.method == method}
        return {pattern.format(kind=kind, page="absent.md") for pattern in patterns - PUBLIC for kind in ActionKind}

    def serve(self) -> TestClient:
        self.client = TestClient(TestServer(create_app(self.backend, self.clock)), cookie_jar=DummyCookieJar())
        return self.client


@pytest.fixture(autouse=True)
def collect_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("curve_storage.dashboard.monitor.INTERVAL_SECONDS", 3600)


@pytest.fixture
async def dashboard() -> AsyncIterator[Dashboard]:
    dashboard = Dashboard()
    async with dashboard.serve():
        await dashboard.refresh()
        yield dashboard


@pytest.mark.parametrize("token", ["", "wrong"])
async def test_no_route_answers_without_a_valid_token(dashboard: Dashboard, token: str) -> None:
    for method in ("GET", "POST"):
        for path in dashboard.paths(method):
            reply = await dashboard.request(token, method, path)
            assert reply.status == 401 or reply.headers["Location"] == "/login", path
            assert reply.headers["Content-Security-Policy"].startswith("default-src 'self';")


@pytest.mark.parametrize("ending", ["sign out", "expiry", "revocation"])
async def test_session_has_a_protected_cookie_and_ends(dashboard: Dashboard, ending: str) -> None:
    (cookie,) = (await dashboard.request("", "POST", "/login", data={"token": "admin"})).cookies.values()
    assert cookie["httponly"] and cookie["secure"] and cookie["samesite"] == "Strict" and cookie.value != "admin"
    headers = {"Cookie": f"{cookie.key}={cookie.value}"}
    csrf = (await (await dashboard.request("", "GET", "/api/v1/session", headers=headers)).json())["csrf"]
    if ending == "sign out":
        await dashboard.request("", "POST", "/logout", headers=headers, data={"csrf": csrf})
    elif ending == "expiry":
        dashboard.clock.advance(SESSION_SECONDS)
    else:
        del dashboard.scopes["admin"]
        dashboard.clock.advance(RECHECK_SECONDS)
    assert (await dashboard.request("", "GET", "/api/v1/claims", headers=headers)).status == 401


async def test_another_site_cannot_sign_the_user_in(dashboard: Dashboard) -> None:
    headers = {"Sec-Fetch-Site": "cross-site"}
    assert (await dashboard.request("", "POST", "/login", data={"token": "admin"}, headers=headers)).status == 403


async def test_only_an_administrator_sees_the_age_of_a_replication(dashboard: Dashboard) -> None:
    dashboard.state.scrapes.append(scrape("snapshotclone", 0, replication_metrics("Replicating", 420)))
    await dashboard.refresh()
    row = (await dashboard.get("admin", "/protection"))[1].partition("<td>orders</td>")[2].partition("</tr>")[0]
    assert "Degraded" in row and ">7" in row
    assert "orders" not in (await dashboard.get("tenant", "/protection"))[1]


async def test_tenant_sees_nothing_of_others_on_any_route(dashboard: Dashboard) -> None:
    assert await dashboard.act("admin", "expand", target="secret/data", size="2Gi") == 303
    for state in (
        two_tenants(),
        ClusterState(time=0, unknown={"status": "secret-mds"}, kubernetes=two_tenants().kubernetes),
        Unavailable("secret address"),
    ):
        dashboard.state = state
        await dashboard.refresh()
        for path in dashboard.paths():
            for user, hidden in (("tenant", ["secret"]), ("nobody", ["secret", "shop-text", "/csi/"])):
                status, text = await dashboard.get(user, path, name="shop/data", target="disk/1")
                assert status in (200, 403, 404) and not any(word in text.lower() for word in hidden), (
                    user,
                    path,
                    text,
                )
    assert (await dashboard.get("tenant", "/support-bundle"))[0] == 403


async def test_tenant_sees_their_own_data_and_an_administrator_sees_all(dashboard: Dashboard) -> None:
    for page in PAGES:
        for path in (page.path, f"/api/v1/{page.name}", f"/events/{page.name}"):
            status, text = await dashboard.get("tenant", path, name="shop/data", target="disk/1")
            assert status == 403 if page.needs_cluster else "shop-text" in text, path
            assert "secret" in (await dashboard.get("admin", path, name="shop/data", target="disk/1"))[1], path


async def test_overview_begins_with_the_dead_node_and_lists_a_tenants_mistake_apart(dashboard: Dashboard) -> None:
    dashboard.state = with_dead_nodes("n2")
    await dashboard.refresh()
    page = (await dashboard.get("admin", "/"))[1]
    assert re.findall("<h2>(.*?)</h2>", page)[0] == "Node n2 is down."
    assert page.index("Problems of single PVCs") < page.index("shop/typo")
    overview = await dashboard.json("admin", "overview")
    assert (overview["findings"]["total"], overview["claim_findings"]["total"], overview["provisioned"]) == (0, 1, 0)
    assert "What does it affect?" in (await dashboard.get("admin", "/nodes"))[1]
    assert "<h2>A node is down.</h2>" in (await dashboard.get("tenant", "/"))[1]


async def test_every_runbook_opens_while_the_cluster_is_down(dashboard: Dashboard) -> None:
    dashboard.state = Unavailable("no answer")
    await dashboard.refresh()
    for runbook in {make_finding(code, "", "").runbook for code in entries()}:
        page, _, anchor = runbook.partition("#")
        status, text = await dashboard.get("tenant", f"/docs/{page}")
        assert status == 200 and (not anchor or f'id="{anchor}"' in text), runbook
    for page in ("conf.py", "..%2FREADME.md", "%2Fetc%2Fpasswd"):
        assert (await dashboard.get("admin", f"/docs/{page}"))[0] == 404


async def test_foreign_claim_looks_like_a_missing_one(dashboard: Dashboard) -> None:
    for path in ("/claim", "/api/v1/claim", "/events/claim", "/actions/expand"):
        names = ("secret/data", "/csi/secret", "/secret-without-claim", "shop/missing")
        ((status, _),) = {await dashboard.get("tenant", path, name=name, target=name) for name in names}
        assert status == 404


async def test_encrypted_claim_is_marked(dashboard: Dashboard) -> None:
    for is_encrypted in (False, True):
        next(each for each in dashboard.state.volumes if each.name == "shop/data").encrypted = is_encrypted
        await dashboard.refresh()
        assert (", encrypted" in (await dashboard.get("tenant", "/claims"))[1]) == is_encrypted
        assert (
            "Encrypted</dt><dd>Yes" in (await dashboard.get("tenant", "/claim", name="shop/data"))[1]
        ) == is_encrypted


async def test_claim_with_the_name_of_a_foreign_directory_does_not_reveal_it(dashboard: Dashboard) -> None:
    dashboard.state.volumes.append(Volume(path="shop/data", kind="file"))
    await dashboard.refresh()
    assert (await dashboard.get("tenant", "/claim", name="shop/data"))[0] == 404


async def test_open_stream_follows_changes_of_access(dashboard: Dashboard) -> None:
    stream = (await dashboard.request("tenant", "GET", "/events/claims")).content
    assert b"shop/data" in await stream.readuntil(b"\n\n")
    dashboard.scopes["tenant"] = Scope()
    await dashboard.refresh(RECHECK_SECONDS)
    assert b"No PVCs yet" in await stream.readuntil(b"\n\n")
    del dashboard.scopes["tenant"]
    await dashboard.refresh(RECHECK_SECONDS)
    assert await stream.read() == b""


async def test_every_page_escapes_names(dashboard: Dashboard) -> None:
    dashboard.state = two_tenants(HOSTILE)
    await dashboard.refresh()
    for page in PAGES:
        query = {"name": f"shop/data{HOSTILE}", "target": f"node/node1{HOSTILE}", "q": HOSTILE}
        status, text = await dashboard.get("admin", page.path, **query)
        assert status == 200 and "&lt;img src=x" in text and "<img src=x" not in text and "<b>" not in text, page.name


async def test_outage_keeps_the_lists_with_their_age_but_not_their_health(dashboard: Dashboard) -> None:
    dashboard.state = ClusterState(time=0, unknown={"status": "no answer"})
    await dashboard.refresh(300)
    for page in PAGES:
        status, text = await dashboard.get("admin", page.path, name="shop/data", target="disk/1")
        assert status == 503 if page.name == "impact" else "No MDS answers" in text and "5 min ago" in text, page.name
    assert [disk["state"] for disk in (await dashboard.json("admin", "nodes"))["disks"]] == ["unknown"] * 4


async def test_unreadable_cluster_is_not_shown_as_empty() -> None:
    dashboard = Dashboard()
    dashboard.state = Unavailable("the cause")
    async with dashboard.serve():
        status, text = await dashboard.get("admin", "/")
        assert status == 503 and "the cause" in text and "data-stream" in text
        dashboard.state = ClusterState(time=0, unknown={"status": "no answer"})
        await dashboard.refresh()
        for path in ("/", "/claims", "/nodes", "/filesystems", "/protection"):
            assert "This list could not be read" in (await dashboard.get("admin", path))[1], path


@pytest.mark.parametrize("service", ["without a store", "stopped", "silent"])
async def test_only_a_service_without_a_store_means_that_backups_are_not_set_up(
    dashboard: Dashboard, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mds = AsyncMock()
    client = AsyncMock()
    mds.backup_locator.Locate.return_value = LocateReply(addresses=[] if service == "stopped" else ["service:5556"])
    client.rpc.ListLatest.side_effect = TimeoutError() if service == "silent" else NoBackupStore("no store")
    monkeypatch.setattr(collect, "BackupClient", lambda *_: client)
    dashboard.state.backups = []
    await collect._read_backups(mds, None, dashboard.state, None)
    await dashboard.refresh()
    is_down = service != "without a store"
    _, page = await dashboard.get("admin", "/protection")
    assert ("the snapshotclone service does not answer" in page) == is_down
    assert ("Backups are not set up" in page) != is_down
    assert ((await dashboard.json("admin", "protection"))["counts"]["unknown"] == 2) == is_down
    codes = {each.code for each in examine([dashboard.state])} & {"incomplete", "no_backup_target"}
    assert codes == {"incomplete" if is_down else "no_backup_target"}


async def test_protection_of_many_claims_is_filtered_and_paginated_with_the_unprotected_first(
    dashboard: Dashboard,
) -> None:
    dashboard.state = protected_cluster(extra_claims=5000)
    dashboard.state.backups.pop()
    await dashboard.refresh(NOW - dashboard.clock.wall())
    page = await dashboard.json("admin", "protection")
    assert page["counts"] == {"unprotected": 1, "at risk": 0, "unknown": 0, "protected": 5005, "opted out": 0}
    assert len(page["claims"]["rows"]) == PAGE_SIZE and page["claims"]["rows"][0]["name"] == "team99/data-4999"
    assert (await dashboard.json("admin", "protection", q="team99/", verdict="protected"))["claims"]["total"] == 49
    assert (await dashboard.json("tenant", "protection"))["claims"]["total"] == 3

    dashboard.state = Unavailable("no answer")
    await dashboard.refresh()
    for user, count in (("admin", 5006), ("tenant", 3)):
        assert (await dashboard.json(user, "protection"))["counts"]["unknown"] == count
    text = (await dashboard.get("admin", "/protection", verdict="unprotected"))[1]
    assert "could not be read" in text and ">0<" not in text


async def test_overview_names_the_unprotected_claims_and_ignores_those_that_opted_out(dashboard: Dashboard) -> None:
    tenants = Tenants()
    tenants.add_protected("shop/data")
    tenants.add_claim("shop/uploads")
    tenants.add_claim("shop/cache", opt_out="it is temporary")
    dashboard.state = tenants.state
    await dashboard.refresh(NOW - dashboard.clock.wall())
    for user in ("admin", "tenant"):
        text = (await dashboard.get(user, "/"))[1]
        assert "PVC shop/uploads has no backup." in text
        assert '1 <span class="label">of 2</span>' in text and "1 unprotected" in text


async def test_claim_is_restored_only_from_its_own_ready_snapshots(dashboard: Dashboard) -> None:
    form = {"target": "shop/data", "name": "copy"}
    for source in ("secret-text", "../secret/secret-text", "/csi/secret@secret-text", "earlier", ""):
        assert await dashboard.act("tenant", "restore", **form, source=source) == 404, source
    assert await dashboard.act("tenant", "restore", target="secret/data", name="copy", source="secret-text") == 404
    assert await dashboard.act("tenant", "restore", target="shop/data", name="secret/copy", source="shop-text") == 400
    assert await dashboard.act("tenant", "restore", **form, source="shop-text") == 303
    assert dashboard.done == [Action(ActionKind.RESTORE, "shop/data", "copy", source="shop-text")]
    dashboard.state.kubernetes.snapshots[0].ready = False
    assert await dashboard.act("tenant", "restore", **form, source="shop-text") == 409


async def test_only_an_administrator_restores_a_deleted_claim_and_only_from_its_own_sources(
    dashboard: Dashboard,
) -> None:
    target = "shop/secret-deleted"
    rows = (await dashboard.json("admin", "restore"))["claims"]["rows"]
    assert [(row["name"], row["state"], row["newest"]["reference"]) for row in rows] == [
        (target, "deleted", "trash/new"),
        ("secret/data", "exists", "backup/nightly"),
        ("shop/data", "exists", "backup/nightly"),
    ]
    form = (await dashboard.get("admin", "/actions/restore-deleted", target=target))[1]
    assert re.search(r"selected>[\d,]+ \w+ ago: trash/new \(lacks blocks\)", form)
    assert "It lacks blocks" in (await dashboard.get("admin", "/restore"))[1]
    for user, fields, status in (
        ("tenant", {}, 403),
        ("admin", {"source": "backup/nightly"}, 404),
        ("admin", {"target": "shop/--replace"}, 404),
        ("admin", {"confirmed": ""}, 200),
        ("admin", {}, 303),
    ):
        assert not dashboard.done
        values = {"target": target, "source": "backup/old"} | fields
        assert await dashboard.act(user, "restore-deleted", **values) == status, fields
    assert dashboard.done == [Action(ActionKind.RESTORE_DELETED, target, source="backup/old")]


async def test_claims_are_searched_sorted_and_paginated(dashboard: Dashboard) -> None:
    dashboard.state.volumes += [
        Volume(path=f"/{n}", namespace="shop", claim=f"many{n}", size=n) for n in range(PAGE_SIZE + 2)
    ]
    await dashboard.refresh()
    found = await dashboard.json("admin", "claims", q="MANY", sort="size", page="2")
    assert [row["name"] for row in found["claims"]["rows"]] == ["shop/many1", "shop/many0"]
    for path in ("/claims?sort=x", "/claims?page=x", "/?range=x", "/impact?target=x"):
        assert (await dashboard.get("admin", path))[0] == 400, path


async def test_action_needs_a_csrf_token_valid_input_and_a_confirmation(dashboard: Dashboard) -> None:
    form = {"target": "shop/data", "size": "2Gi"}
    for change, status in (
        ({"csrf": "é"}, 403),
        ({"csrf": (await dashboard.json("nobody", "session"))["csrf"]}, 403),
        ({"size": "1Gi"}, 400),
        ({"size": "9" * 400}, 400),
        ({"target": "secret/data"}, 404),
        ({"confirmed": ""}, 200),
    ):
        assert await dashboard.act("tenant", "expand", **form | change) == status, change
    assert await dashboard.act("tenant", "snapshot", target="shop/data", name="--help") == 400
    assert await dashboard.act("tenant", "drain", target="1") == 403
    assert "the command for 3" in (await dashboard.get("admin", "/actions/drain", target="3", confirmed="1"))[1]
    assert not dashboard.done
    assert await dashboard.act("tenant", "expand", **form) == 303
    assert dashboard.done == [Action(ActionKind.EXPAND, "shop/data", numbers={"size": 2 * GiB})]
    assert "Requested by tenant" in (await dashboard.get("admin", "/activity"))[1]


async def test_dashboard_is_read_only_unless_actions_are_enabled() -> None:
    dashboard = Dashboard()
    dashboard.backend = dataclasses.replace(dashboard.backend, actions=None)
    async with dashboard.serve():
        assert await dashboard.act("admin", "expand", target="shop/data", size="2Gi") == 403
        assert "/actions/" not in (await dashboard.get("admin", "/claim", name="shop/data"))[1]


@pytest.mark.parametrize("token", ["wrong", "tenant"])
async def test_connections_and_checks_of_others_do_not_delay_an_administrator(token: str) -> None:
    class Stalled(Environment):
        async def authenticate(self, token: str) -> User:
            return await (stall() if token == "wrong" else super().authenticate(token))

        async def find_scope(self, user: User, namespaces: Any) -> Scope:
            return await (stall() if user.name == "tenant" else super().find_scope(user, namespaces))

    async def stall() -> Any:
        checks.put_nowait(None)
        await released.wait()
        raise Unavailable("no answer")

    checks = asyncio.Queue[None]()
    released = asyncio.Event()
    async with (
        serving(create_app(Stalled().backend), "127.0.0.1", 0) as port,
        idle_connections(port, MAX_CONNECTIONS + 1) as held,
        ClientSession(f"http://127.0.0.1:{port}", headers={"Authorization": "Bearer admin"}) as client,
    ):
        try:
            for each in held[-50:]:
                each.send(f"GET /api/v1/overview HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
            await checks.get()
            for path in ("/healthz", "/api/v1/overview", "/static/dashboard.css"):
                async with asyncio.timeout(20), client.get(path) as reply:
                    assert reply.status == 200 and await reply.read()
            assert checks.empty() and await is_closed(held[0])
        finally:
            released.set()


@pytest.mark.parametrize(
    "headers",
    [{"Host": "h:x"}, {"Content-Type": "multipart/form-data"}, {"Content-Type": f"{FORM}; charset=x"}],
    ids=["host", "boundary", "charset"],
)
async def test_malformed_request_is_a_client_error(dashboard: Dashboard, headers: dict[str, str]) -> None:
    reply = await dashboard.request(
        "", "POST", "/login", data=b"token=admin", headers={"Content-Type": FORM, **headers}
    )
    assert reply.status == 400


@pytest.mark.parametrize("path", ["/healthz", "/api/v1/overview", "/absent"])
async def test_anonymous_client_cannot_pipeline_requests(path: str) -> None:
    async with serving(create_app(Dashboard().backend), "127.0.0.1", 0) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode() * 20)
        assert (await asyncio.wait_for(reader.read(), 10)).count(b"HTTP/1.1 ") == 1
        writer.close()


@pytest.mark.parametrize("encoding", [{}, {"compress": True}, {"chunked": True}], ids=str)
async def test_only_a_plain_form_is_read(encoding: dict[str, Any]) -> None:
    async with (
        serving(create_app(Dashboard().backend), "127.0.0.1", 0) as port,
        ClientSession(f"http://127.0.0.1:{port}", headers={"Content-Type": FORM}) as client,
        client.post("/login", data=b"token=admin", allow_redirects=False, **encoding) as reply,
    ):
        assert (reply.status >= 400) == bool(encoding)


@pytest.mark.parametrize("user", ["", "admin"])
async def test_headers_are_limited_in_total(user: str) -> None:
    head = f"GET /api/v1/session HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {user}\r\n".encode()
    large = b"Long: " + b"a" * 8000 + b"\r\n"
    async with serving(create_app(Dashboard().backend), "127.0.0.1", 0) as port, idle_connections(port, 2) as held:
        held[0].send(head + 3 * large + b"\r\n")
        held[1].send(head + 5 * large)
        assert not await is_closed(held[0]) and await is_closed(held[1])


async def test_malformed_request_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with serving(create_app(Dashboard().backend), "127.0.0.1", 0) as port, idle_connections(port, 1) as (client,):
        client.send(b"GET / HTTP/1.1\r\nnot a header\r\n\r\n")
        assert b" 400 " in await asyncio.get_running_loop().sock_recv(client, 100)
    assert not [each for each in caplog.records if each.name.startswith("aiohttp")]
