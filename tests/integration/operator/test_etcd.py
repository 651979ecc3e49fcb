"""Test the operator's management of etcd members on a real control plane.

Real etcd processes run with the operator's flags and certificates, and a real MDS must follow membership changes
without a restart.
"""

import asyncio
import json
import re
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from aetcd import rpc

from curve_kube.client import KubeClient
from curve_kube.objects.core import Node, Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.clients import etcd
from curve_operator.components.base import server_sans
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.etcd import defragmentation
from curve_operator.kube.connection import connect
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.model import ROLLED_BACK_KEY
from curve_storage.errors import Unavailable
from curve_storage.startup.config import EtcdConfig, TlsFiles
from tests.support.control_plane import ControlPlane
from tests.support.fake_kubelet import FakeKubelet
from tests.support.kube_objects import list_manifests, secret_value
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(900), pytest.mark.slow]
NODES = ["e0", "e1", "e2"]


class EtcdHarness:
    """A cluster whose pods run as local processes and whose reconciles are driven by the test."""

    def __init__(self, kube: KubeClient, namespace: str, pods: FakeKubelet) -> None:
        self.kube = kube
        self.namespace = namespace
        self.pods = pods
        self.operator = ClusterReconciler(kube, "curve:test", "test", lambda: True)
        self.status: Any = {}

    async def edit(self, **spec: Any) -> None:
        await self.kube.patch(CurveCluster, "demo", self.namespace, {"spec": spec})

    async def node(self, name: str, *, ready: bool) -> None:
        status = {"status": {"conditions": [{"type": "Ready", "status": str(ready)}]}}
        await self.kube.patch(Node, name, "", status, subresource="status")

    def members(self) -> dict[str, str]:
        return {each["name"]: each["node"] for each in self.status["etcdMembers"]}

    async def until(self, done: Callable[[], Any], between: Callable[[], Awaitable[Any]] | None = None) -> None:
        try:
            async with asyncio.timeout(120):
                while True:
                    await self.pods.sync()
                    await self.operator.reconcile(self.namespace, "demo")
                    self.status = (await self.kube.get_manifest(CurveCluster, "demo", self.namespace) or {})["status"]
                    if done():
                        return
                    if between:
                        await between()
                    await asyncio.sleep(0.5)
        except TimeoutError:
            shown = {key: self.status[key] for key in ("message", "reasons", "waitingFor", "etcdMembers")}
            raise WaitTimeout(f"it stays so: {json.dumps(shown, indent=1)}") from None

    async def whole(self, count: int, without: str = "") -> None:
        """Reconcile until the cluster is healthy with `count` ready etcd members, none of them named `without`."""

        def done() -> bool:
            counted = self.status["daemons"]["etcd"]
            members = self.members()
            return counted["ready"] == counted["desired"] == len(members) == count and without not in members

        await self.until(lambda: done() and self.status["health"] == "Healthy")

    async def client(self, role: str) -> EtcdClient:
        """Return an etcd client that presents the role's certificate and trusts etcd's CA."""
        directory = self.pods.directory / f"as-{role}"
        directory.mkdir(exist_ok=True)
        secrets = {each["metadata"]["name"]: each for each in await list_manifests(self.kube, Secret, self.namespace)}
        held = secrets.get(f"demo-{role}-tls")
        pair = tls.KeyPair(secret_value(held, "tls.crt"), secret_value(held, "tls.key"))
        # No Secret holds this key (the daemon is absent, or nodes keep their own keys), so issue a certificate.
        if not pair.key:
            authority = parse_authority(from_manifest(Secret, secrets["demo-ca"]))
            assert authority is not None
            pair = tls.issue(authority, f"demo-{role}", server_sans([]), datetime.now(UTC))
        (directory / "ca.crt").write_bytes(secret_value(secrets["demo-etcd-tls"], "ca.crt"))
        (directory / "tls.crt").write_bytes(pair.cert)
        (directory / "tls.key").write_bytes(pair.key)
        files = TlsFiles(ca=directory / "ca.crt", cert=directory / "tls.crt", key=directory / "tls.key")
        deadline = 20 if role == names.ETCD_CLIENT else 1
        return EtcdClient(EtcdConfig(endpoints=self.status["endpoints"]["etcd"], tls=files), deadline=deadline)

    async def read(self, role: str = names.ETCD_CLIENT) -> bytes | None:
        client = await self.client(role)
        try:
            found = await client.get(b"witness")
            return found.value if found else None
        finally:
            await client.close()


@pytest.fixture
async def site(kubernetes: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EtcdHarness]:
    # The tests share the control plane, where the member list of an earlier test remains.
    namespace = f"members-{uuid.uuid4().hex[:6]}"
    spec = {
        "nodes": NODES,
        "etcd": {"count": 1, "replaceAfter": 10, "config": {"heartbeat-interval": "100", "election-timeout": "1000"}},
        "mds": {"count": 1},
        "metaserver": {"nodes": ["e1"], "pool": {"replicas": 1, "copysets": 1}, "config": {"reserve": "0"}},
    }
    kubernetes.apply(
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}},
        *({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}} for name in NODES),
        {
            "apiVersion": names.API,
            "kind": names.KIND,
            "metadata": {"name": "demo", "namespace": namespace},
            "spec": spec,
        },
    )
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    async with connect() as kube:
        pods = FakeKubelet(kube, namespace, tmp_path)
        # This mapping replaces cluster DNS.
        members: dict[str, str] = {}

        def host(self: ClusterSettings, member: str) -> str:
            members[pods.address(f"{member}-0")] = member
            return pods.address(f"{member}-0")

        monkeypatch.setattr(ClusterSettings, "etcd_host", host)
        monkeypatch.setattr(etcd, "member_name_from_host", members.__getitem__)
        monkeypatch.setattr(ClusterSettings, "mds_host", lambda self, index: pods.address(f"demo-mds-{index}"))
        made = EtcdHarness(kube, namespace, pods)
        try:
            for name in NODES:
                await kube.patch(Node, name, "", {"spec": {"taints": None}})
                await made.node(name, ready=True)
            yield made
        finally:
            pods.close()
            await made.operator.close()
            kubernetes.kubectl("delete", "node", *NODES)
            kubernetes.kubectl("delete", "statefulsets", "--all", "-n", namespace)


async def test_etcd_restarts_from_its_survivor_and_the_mds_restores_the_metadata(site: EtcdHarness) -> None:
    await site.edit(etcd={"count": 3, "replaceAfter": 3600})
    await site.whole(3)
    client = await site.client(names.ETCD_CLIENT)
    await client.put(b"witness", b"kept")
    await client.close()
    survivor, *lost = site.members()
    await site.until(lambda: all(b"witness" in file.read_bytes() for file in site.pods.directory.glob("*/**/snap/db")))

    site.pods.dead.update(lost)
    await site.until(lambda: site.status.get("etcdOutage", {}).get("survivors") == [survivor])
    await site.until(lambda: "kubectl curve rescue" in site.status["message"])
    order = {names.ANNOTATION_RECREATE_ETCD: f"{site.status['etcdOutage']['token']}.{survivor}"}
    await site.kube.patch(CurveCluster, "demo", site.namespace, {"metadata": {"annotations": order}})
    await site.until(lambda: set(site.members()) == {survivor})
    site.pods.dead.clear()
    await site.whole(3, without=lost[0])

    assert "etcdOutage" not in site.status and await site.read() == b"kept"
    assert {each["name"] for each in site.status["etcdFormerMembers"] if each["state"] == "Kept"} == set(lost)
    assert (site.pods.directory / "demo-mds-0.log").read_text().count("metadata_restored") == 1
    client = await site.client(names.ETCD_CLIENT)
    assert await client.get(ROLLED_BACK_KEY) is None
    await client.close()


async def test_etcd_members_are_scaled_replaced_defragmented_and_recreated(
    site: EtcdHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.whole(1)
    client = await site.client(names.ETCD_CLIENT)
    await client.put(b"witness", b"kept")
    await client.close()
    log = site.pods.directory / "demo-etcd-a-0.log"
    for role in ("client", "admin", "chunkserver", "metaserver", "mds"):
        before = log.read_text().count("signed by unknown authority")
        with pytest.raises(Unavailable):
            await site.read(role)
        assert log.read_text().count("signed by unknown authority") > before, role

    for count in (3, 5, 3):
        await site.edit(etcd={"count": count})
        await site.whole(count)
        assert set(site.members().values()) == set(NODES)

    # This is the only member that the MDS was configured with at startup.
    site.pods.wipe_etcd_member("demo-etcd-a")
    await site.edit(etcd={"replaceAfter": 3600})
    await site.whole(3, without="demo-etcd-a")

    await site.edit(etcd={"replaceAfter": 10})
    (lost,) = (name for name, node in site.members().items() if node == "e2")
    site.pods.dead.add(lost)
    await site.node("e2", ready=False)
    await site.until(lambda: f"{lost} to recover; it will be replaced at" in site.status["message"])
    assert site.status["health"] == "Degraded"
    await site.whole(3, without=lost)
    assert "e2" not in site.members().values() and await site.read() == b"kept"
    for name in ("demo-mds", *site.members()):
        found = await site.kube.get_manifest(StatefulSet, name, site.namespace)
        assert found and found["metadata"]["generation"] == 1, f"{name} was restarted"

    monkeypatch.setattr(defragmentation, "MIN_DEFRAGMENT_BYTES", 1 << 20)
    monkeypatch.setattr(defragmentation, "DEFRAGMENT_INTERVAL", timedelta(0))
    client = await site.client(names.ETCD_CLIENT)
    for size in (*[1 << 20] * 6, 1):
        revision = await client.put(b"ballast", bytes(size))
    databases = [site.pods.directory / f"{name}-0-data/member/member/snap/db" for name in site.members()]
    await site.until(lambda: all(each.stat().st_size > 6 << 20 for each in databases))
    await client.call(lambda stubs: stubs.kv.Compact, rpc.CompactionRequest(revision=revision, physical=True))
    # Members compact independently, and count the pages of the last batch as free only after a later write.
    await site.until(
        lambda: all(each.stat().st_size < 2 << 20 for each in databases), between=lambda: client.put(b"ballast", b"")
    )
    await client.close()

    old = set(site.members())
    site.pods.dead.update(old)
    await site.until(lambda: names.ANNOTATION_RECREATE_ETCD in str(site.status["reasons"]))
    word = re.findall(rf"{names.ANNOTATION_RECREATE_ETCD}=(\w+)", str(site.status["reasons"]))[0]
    confirmed = {"metadata": {"annotations": {names.ANNOTATION_RECREATE_ETCD: word}}}
    await site.kube.patch(CurveCluster, "demo", site.namespace, confirmed)
    await site.until(lambda: site.status["daemons"]["etcd"]["ready"] == 3 and not old & set(site.members()))
    assert await site.read() is None
    assert old <= {each["name"] for each in site.status["etcdFormerMembers"] if each["state"] == "Kept"}
