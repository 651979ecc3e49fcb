"""Tests for the cache that follows Kubernetes objects, above all for when it may claim to know all of them."""

import json
from typing import Any

import pytest

from curve_kube.client import KubeClient
from curve_kube.connection import Request
from curve_kube.objects.pods import Pod
from curve_kube.watch_cache import WatchCache
from curve_storage.errors import Unavailable
from tests.support.fake_api_server import FakeApiServer


def pod(name: str, node: Any, version: str = "1") -> dict[str, Any]:
    return {"metadata": {"name": name, "uid": name, "resourceVersion": version}, "spec": {"nodeName": node}}


class Watched(FakeApiServer):
    """An API server with the pod `a` on the node n1, and a cache of the nodes of its scheduled pods."""

    def __init__(self) -> None:
        super().__init__()
        self.add(Pod, pod("a", "n1"), pod("unscheduled", ""))
        self.changes: list[None] = []
        self._events = b""
        self.cache = WatchCache(
            KubeClient(self), Pod, lambda each: each.spec.node_name or None, lambda: self.changes.append(None)
        )

    def answer(self, request: Request) -> tuple[int, Any]:
        return (200, self._events) if "watch" in request.query else super().answer(request)

    async def watch(self, **events: dict[str, Any]) -> None:
        """Let the cache follow one watch request, which delivers these objects by the type of their event."""
        lines = [json.dumps({"type": kind, "object": item}) + "\n" for kind, item in events.items()]
        self._events = "".join(lines).encode()
        await self.cache._sync()


async def test_cache_follows_changes_and_continues_from_the_last_version() -> None:
    api = Watched()
    assert api.cache.items is None and not api.cache.is_complete
    await api.watch(ADDED=pod("b", "n2"), DELETED=pod("a", "n1"), BOOKMARK={"metadata": {"resourceVersion": "9"}})
    assert api.cache.items == {"b": "n2"} and api.cache.is_complete
    await api.watch(MODIFIED=pod("b", "n2", "10"))
    assert [each.query.get("resourceVersion") for each in api.requests] == [None, "1", "9"]
    assert len(api.changes) == 3, "a change that leaves the summary as it is wakes nobody"


async def test_expired_watch_lists_again() -> None:
    api = Watched()
    await api.watch()
    api.collections["pods"] = [pod("c", "n3")]
    await api.watch(ERROR={"code": 410})
    assert api.cache.items == {"c": "n3"}


async def test_failed_watch_leaves_the_objects_unknown_until_the_next_list() -> None:
    api = Watched()
    with pytest.raises(Unavailable):
        await api.watch(ERROR={"code": 500})
    assert api.cache.items is None and not api.cache.is_complete
    await api.watch()
    assert api.cache.items == {"a": "n1"}


async def test_odd_object_keeps_its_summary_and_does_not_hide_the_others() -> None:
    api = Watched()
    await api.watch(MODIFIED=pod("a", 7), ADDED=pod("b", "n2"))
    assert api.cache.items == {"a": "n1", "b": "n2"} and not api.cache.is_complete
    await api.watch(DELETED=pod("a", 7))
    assert api.cache.items == {"b": "n2"} and api.cache.is_complete
