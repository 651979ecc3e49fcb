"""Test the operator's watches of owned objects against a real API server."""

import asyncio
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from curve_kube.client import KubeClient
from curve_kube.objects.core import ConfigMap, Secret
from curve_kube.objects.meta import KubeObject, Manifest
from curve_operator import names
from curve_operator.kube.connection import connect
from curve_operator.runtime import owned_watches
from curve_storage.units import MiB
from tests.support.control_plane import ControlPlane

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]


@pytest.fixture
async def kube(kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[KubeClient]:
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    async with connect() as client:
        yield client


@asynccontextmanager
async def watching(kube: KubeClient, namespaces: list[str]) -> AsyncIterator[list[str]]:
    """Run the watches, and provide the names of the clusters that owned objects have woken."""
    woken: list[str] = []
    task = asyncio.create_task(owned_watches.serve(kube, namespaces, lambda kind, namespace, name: woken.append(name)))
    try:
        yield woken
    finally:
        task.cancel()
        await asyncio.wait([task])


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.05)


def manifest(kind: type[KubeObject], name: str, namespace: str, labels: dict[str, str]) -> Manifest:
    metadata = {"name": name, "namespace": namespace, "labels": labels}
    return {"apiVersion": "v1", "kind": kind.resource.kind, "metadata": metadata}


@pytest.mark.parametrize("kind", [Secret, ConfigMap])
async def test_only_objects_with_the_operators_label_wake_their_owner(kube: KubeClient, kind: type[KubeObject]) -> None:
    """This holds for list, watch and deletion. Only the API server checks the label, so the others are not sent."""
    prefix = kind.resource.plural

    async def create(name: str) -> None:
        foreign = names.labels("foreign", "mds") | {names.LABEL_MANAGED_BY: "Helm"}
        await kube.create(kind, manifest(kind, f"not-{name}", "default", foreign))
        await kube.create(kind, manifest(kind, name, "default", names.labels(name, "mds")))

    await create(f"{prefix}-listed")
    async with watching(kube, ["default"]) as woken:
        await until(lambda: f"{prefix}-listed" in woken)
        await create(f"{prefix}-later")
        await until(lambda: f"{prefix}-later" in woken)
        await kube.delete(kind, f"{prefix}-listed", "default")
        await until(lambda: woken.count(f"{prefix}-listed") == 2)
    assert "foreign" not in woken


async def test_large_objects_with_the_operators_labels_do_not_fill_its_memory(kube: KubeClient) -> None:
    """Any tenant can set the labels. These objects are 120 MB of JSON, in which "<" takes six bytes."""
    planted = {f"large-{number}" for number in range(20)}
    for name in planted:
        large = manifest(ConfigMap, name, "kube-public", names.labels(name, "mds"))
        await kube.create(ConfigMap, large | {"data": {"text": "<" * 1_000_000}})
    tracemalloc.start()
    try:
        async with watching(kube, []) as woken:
            await until(lambda: planted <= set(woken))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 64 * MiB
