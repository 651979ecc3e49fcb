"""Test that every way of listing Kubernetes objects limits the bytes of a page, and that there is no other."""

import ast
import asyncio
import json
import re
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from aiohttp import web

from curve_csi.recovery.kube_objects import KubeObjects
from curve_kube import paging
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume
from curve_kube.responses import MAX_OBJECT_BYTES, Expired
from curve_kube.watch_cache import WatchCache
from curve_kubectl.client import Kubectl
from curve_kubectl.proxy import ProxyConnection
from curve_storage.clock import SystemClock
from curve_storage.errors import ResourceExhausted, Unavailable
from curve_storage.units import KiB, MiB
from tests.support.builds import ROOT
from tests.support.service_account import without_tls


class Server:
    """An API server on a TCP port and on a Unix socket, which has the same objects of every kind.

    Attributes:
        accepted: The bytes of the last page that was sent from each position. A rejected page is requested again.
        expirations: How many continue tokens will be refused as too old.
    """

    def __init__(self) -> None:
        self.port = 0
        self.socket = ""
        self.objects: list[str] = []
        self.names: list[str] = []
        self.accepted: dict[int, int] = {}
        self.ignores_limit = False
        self.repeats_token = False
        self.expirations = 0

    def add(self, count: int, annotation_bytes: int = 0) -> None:
        for _ in range(count):
            name = f"p{len(self.names)}"
            metadata = {"name": name, "namespace": "tenant", "uid": name, "annotations": {"a": "x" * annotation_bytes}}
            self.names.append(name)
            self.objects.append(json.dumps({"metadata": metadata}))

    async def answer(self, request: web.BaseRequest) -> web.Response:
        if "watch" in request.query:
            return web.Response()
        start = int(request.query.get("continue", 0))
        if start and self.expirations:
            self.expirations -= 1
            return web.json_response({"reason": "Expired"}, status=410)
        end = len(self.objects) if self.ignores_limit else start + int(request.query["limit"])
        token = "1" if self.repeats_token else str(end) if end < len(self.objects) else ""
        body = f'{{"metadata": {{"continue": "{token}"}}, "items": [{",".join(self.objects[start:end])}]}}'
        self.accepted[start] = len(body)
        return web.Response(text=body)

    def connect(self, *, short_lived: bool = False) -> KubeClient:
        return KubeClient(DirectConnection(without_tls(self.port), short_lived=short_lived))


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    made = Server()
    runner = web.ServerRunner(web.Server(made.answer, access_log=None))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    made.port = runner.addresses[0][1]
    # The path of a test's own directory is too long for a socket.
    with tempfile.TemporaryDirectory() as directory:
        made.socket = f"{directory}/api"
        await web.UnixSite(runner, made.socket).start()
        yield made
        await runner.cleanup()


async def typed_objects(server: Server) -> list[str]:
    async with server.connect() as kube:
        return [pod.name async for pod in kube.list(Pod)]


async def manifests(server: Server) -> list[str]:
    pods: list[Manifest] = [pod async for pod in server.connect(short_lived=True).list_manifests(Pod)]
    return [pod["metadata"]["name"] for pod in pods]


async def csi_recovery(server: Server) -> list[str]:
    objects = KubeObjects(server.connect(short_lived=True), {"block": "block"}, SystemClock())
    return [volume.name for volume in await objects.persistent_volumes()]


async def watch_cache(server: Server) -> list[str]:
    listed = asyncio.Event()
    cache = WatchCache(server.connect(short_lived=True), PersistentVolume, lambda volume: volume.name, listed.set)
    running = asyncio.create_task(cache.run())
    await listed.wait()
    names = list((cache.items or {}).values())
    running.cancel()
    await asyncio.wait([running])
    return names


async def plugin_proxy(server: Server) -> list[str]:
    async with KubeClient(ProxyConnection(server.socket)) as kube:
        return [pod.name for pod in await kube.list_all(Pod)]


async def plugin_commands(server: Server) -> list[str]:
    class Connected(Kubectl):
        def start_proxy(self) -> str:
            return server.socket

    return [pod.name for pod in await asyncio.to_thread(Connected(namespace="tenant").list, Pod)]


Lister = Callable[[Server], Awaitable[list[str]]]
ITERATORS = (typed_objects, manifests, csi_recovery, plugin_proxy, plugin_commands)
every_way_to_list = pytest.mark.parametrize("read", [*ITERATORS, watch_cache])


@every_way_to_list
async def test_large_objects_are_read_in_small_pages(server: Server, read: Lister) -> None:
    server.add(30, 200 * KiB)
    server.add(paging.PAGE_SIZE)
    assert await read(server) == server.names
    assert max(server.accepted.values()) <= paging.MAX_PAGE_BYTES == 4 * MiB


@every_way_to_list
async def test_object_that_is_larger_than_a_page_is_read_alone(server: Server, read: Lister) -> None:
    server.add(1)
    server.add(1, paging.MAX_PAGE_BYTES)
    server.add(2)
    assert await read(server) == server.names
    assert [start for start, size in server.accepted.items() if size > paging.MAX_PAGE_BYTES] == [1]
    assert 2 in server.accepted


@every_way_to_list
async def test_expired_list_is_read_again_without_duplicates(
    server: Server, read: Lister, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("curve_kube.watch_cache.RETRY_SECONDS", 0)
    server.add(paging.PAGE_SIZE + 1)
    server.expirations = 2
    assert await read(server) == server.names


@pytest.mark.parametrize("read", ITERATORS)
async def test_server_that_ignores_the_limit_fails_the_list(server: Server, read: Lister) -> None:
    server.add(MAX_OBJECT_BYTES // MiB + 1, MiB)
    server.ignores_limit = True
    with pytest.raises(ResourceExhausted, match="exceeds 20 MiB"):
        await read(server)


async def test_list_that_keeps_expiring_fails(server: Server) -> None:
    server.add(paging.PAGE_SIZE + 1)
    server.expirations = 100
    with pytest.raises(Expired):
        await typed_objects(server)


async def test_list_that_does_not_advance_fails(server: Server) -> None:
    server.add(2)
    server.repeats_token = True
    with pytest.raises(Unavailable, match="same page"):
        await typed_objects(server)


def modules_with_string(pattern: str) -> set[str]:
    """Return the modules of the operator, the plugin and the drivers that have a matching string literal."""
    found = set()
    for path in (*Path(ROOT, "operator").rglob("*.py"), *Path(ROOT, "csi").rglob("*.py")):
        source = path.read_text()
        # Parsing every module would take a second.
        if re.search(pattern.strip("^$"), source):
            literals = [node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant)]
            if any(isinstance(each, str) and re.search(pattern, each) for each in literals):
                found.add(f"{path.parent.name}/{path.name}")
    return found


def test_there_is_one_paging_loop_and_one_place_that_builds_paths() -> None:
    """The import contract "One client reaches Kubernetes" also keeps HTTP libraries out of other modules."""
    assert modules_with_string("^continue$") == {"curve_kube/paging.py"}
    # The proxy adds the paths of a pod's log and port forwarding.
    assert modules_with_string("/api/v1|/apis/") == {"curve_kube/client.py"}


def test_plugin_lists_nothing_with_kubectl_get() -> None:
    """kubectl limits only the number of objects in a page."""
    # No other module of the plugin can start kubectl.
    source = Path(ROOT, "operator/curve_kubectl/processes.py").read_text()
    assert re.findall(r'\["get", (.*)\]', source) == ['"--raw=/version"']
