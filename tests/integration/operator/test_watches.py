"""Test what a real API server sends to the operator's watches."""

from __future__ import annotations

import asyncio
from typing import Any

import kopf
import pytest

from curve_operator import names
from curve_operator.runtime import watches
from tests.support.control_plane import ControlPlane

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300)]


async def test_watches_receive_only_secrets_and_configmaps_with_operator_labels(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds for both list and watch. Helm's Secrets alone can exceed the operator's memory limit."""
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    kubernetes.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "watched"}})
    sent: set[tuple[str, str]] = set()
    woken: set[str] = set()
    kinds = ("Secret", "ConfigMap")
    registry = watches.registry(lambda *_: None, lambda kind, namespace, name: woken.add(name))
    for kind in kinds:

        @kopf.on.event("", "v1", f"{kind.lower()}s", registry=registry, id=f"every-{kind}", param=kind)
        async def every(name: str | None, param: Any = None, **_: Any) -> None:
            sent.add((param, str(name)))

    def make(ours: str) -> None:
        for name, labels in ((f"not-{ours}", {}), (ours, names.labels(ours, "mds"))):
            metadata = {"name": name, "namespace": "watched", "labels": labels}
            kubernetes.apply(*({"apiVersion": "v1", "kind": kind, "metadata": metadata} for kind in kinds))

    async def arrival(name: str) -> None:
        async with asyncio.timeout(60):
            while name not in woken or not {(kind, name) for kind in kinds} <= sent:
                assert not watching.done(), watching.exception()
                await asyncio.sleep(0.05)

    make("listed")
    stop = asyncio.Event()
    watching = asyncio.create_task(
        kopf.operator(
            registry=registry, settings=watches.settings(), standalone=True, namespaces=["watched"], stop_flag=stop
        )
    )
    try:
        await arrival("listed")
        await asyncio.to_thread(make, "later")
        await arrival("later")
    finally:
        stop.set()
        await watching
    assert {name for _, name in sent} == {"listed", "later"}
