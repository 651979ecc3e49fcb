"""Test the replacement of a cluster's credentials with a real API server, real daemons and a volume under I/O."""

import asyncio
import base64
import json
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_kube.client import KubeClient
from curve_kube.objects.core import Node, Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.clients import etcd
from curve_operator.controllers.cluster import deadline
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.connection import connect
from curve_operator.model.observed import data_node
from curve_operator.model.settings import ClusterSettings
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.proto import mds_pb2
from curve_storage.startup.config import TlsFiles
from curve_storage.units import GiB
from testkit.intruder import Credentials, Intruder, Target
from testkit.secret_watches import SecretWatches, watch_as_node
from tests.support.chart_objects import only, rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.fake_kubelet import FakeKubelet
from tests.support.kube_objects import list_manifests
from tests.support.waiting import WaitTimeout

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(1200), pytest.mark.slow]
NAMESPACE = "compromised"
NODES = ["c0", "c1", "c2"]
BAD_NODE = "c2"
SPEC = {
    "etcd": {"config": {"heartbeat-interval": "100", "election-timeout": "1000"}},
    "mds": {"count": 1, "config": {"over_provisioning": "20"}},
    "storage": {
        "nodes": [{"name": name} for name in NODES],
        "directories": [{"path": "/d", "size": "512Mi"}],
        "pools": [{"name": "default", "replicas": 3, "copysets": 1}],
    },
}


class Site:
    """A cluster whose pods run as local processes. The test drives its reconciles and schedules its pods."""

    def __init__(self, plane: ControlPlane, kube: KubeClient, pods: FakeKubelet) -> None:
        self.plane = plane
        self.kube = kube
        self.pods = pods
        self.operator = ClusterReconciler(kube, "curve:test", "test", lambda: True)
        self.status: dict[str, Any] = {}
        self.phases: list[str] = []
        self.schedulable = set(NODES)

    @property
    def condition(self) -> dict[str, str]:
        found = (each for each in self.status["conditions"] if each["type"] == "CredentialsReplaced")
        return next(found, {"reason": "", "message": ""})

    async def secret(self, name: str) -> dict[str, str]:
        stored = await self.kube.get_manifest(Secret, f"demo-{name}{self.status.get('secretSuffix', '')}", NAMESPACE)
        assert stored is not None
        return {key: base64.b64decode(value).decode() for key, value in stored["data"].items()}

    async def all_secrets(self) -> list[dict[str, Any]]:
        return await list_manifests(self.kube, Secret, NAMESPACE)

    async def remove_pods(self, node: str) -> None:
        """Power a node off and delete its pods."""
        self.schedulable.remove(node)
        workloads = await self.kube.list_all(StatefulSet, NAMESPACE)
        self.pods.dead |= {each.name for each in workloads if data_node(each) == node}
        await self.kubectl("delete", "pods", "--field-selector", f"spec.nodeName={node}", "--force")

    async def kubectl(self, *arguments: str, text: str | None = None) -> None:
        done = await asyncio.to_thread(self.plane.kubectl, "-n", NAMESPACE, *arguments, text=text)
        assert done.returncode == 0, done.stderr

    async def until(self, done: Callable[[], object]) -> None:
        try:
            async with asyncio.timeout(400):
                while True:
                    await self._schedule()
                    await self.pods.sync()
                    await self.operator.reconcile(NAMESPACE, "demo")
                    self.status = (await self.kube.get_manifest(CurveCluster, "demo", NAMESPACE) or {})["status"]
                    self.phases.append(self.condition["reason"])
                    if done():
                        return
                    await asyncio.sleep(0.5)
        except TimeoutError:
            shown = {key: self.status[key] for key in ("message", "reasons", "waitingFor", "etcdMembers")}
            raise WaitTimeout(f"it stays so: {json.dumps(shown, indent=1)}") from None

    async def _schedule(self) -> None:
        """Bind each pod to its node, and remove those that are terminating."""
        nodes = {each.name: data_node(each) for each in await self.kube.list_all(StatefulSet, NAMESPACE)}
        for pod in await self.kube.list_all(Pod, NAMESPACE):
            node = nodes.get(pod.name.rpartition("-")[0]) or min(self.schedulable)
            if pod.is_deleting:
                await self.kube.delete(Pod, pod.name, NAMESPACE, force=True)
            elif not pod.spec.node_name and node in self.schedulable:
                binding = {
                    "apiVersion": "v1",
                    "kind": "Binding",
                    "metadata": {"name": pod.name},
                    "target": {"name": node},
                }
                address = f"/api/v1/namespaces/{NAMESPACE}/pods/{pod.name}/binding"
                await asyncio.to_thread(
                    self.plane.kubectl, "create", "--raw", address, "-f", "-", text=json.dumps(binding)
                )


@pytest.fixture
async def site(kubernetes: ControlPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    metadata = {"name": "demo", "namespace": NAMESPACE}
    kubernetes.apply(
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
        *({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}} for name in NODES),
        {"apiVersion": names.API, "kind": names.KIND, "metadata": metadata, "spec": SPEC},
    )
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    async with connect() as kube:
        pods = FakeKubelet(kube, NAMESPACE, tmp_path)
        pods.updates_all_pods = True
        # This mapping replaces cluster DNS.
        members: dict[str, str] = {}

        def host(self: ClusterSettings, member: str) -> str:
            members[pods.address(f"{member}-0")] = member
            return pods.address(f"{member}-0")

        monkeypatch.setattr(ClusterSettings, "etcd_host", host)
        monkeypatch.setattr(etcd, "member_name_from_host", members.__getitem__)
        monkeypatch.setattr(ClusterSettings, "mds_host", lambda self, index: pods.address(f"demo-mds-{index}"))
        made = Site(kubernetes, kube, pods)
        try:
            for name in NODES:
                await kube.patch(Node, name, "", {"spec": {"taints": None}})
                ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
                await kube.patch(Node, name, "", ready, subresource="status")
            yield made
        finally:
            pods.close()
            await made.operator.close()
            kubernetes.kubectl("delete", "node", *NODES)
            kubernetes.kubectl("delete", "statefulsets,pods,secrets,configmaps", "--all", "--force", "-n", NAMESPACE)


@pytest.fixture
async def restricted_site(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """The site with an operator that has only the permissions that the chart grants."""
    chart = rendered("curve", NAMESPACE, None, only("operator"))
    grants = [each for each in chart if each["kind"].endswith(("ServiceAccount", "Role", "RoleBinding"))]
    text = yaml.safe_dump_all(grants)
    await site.kubectl("apply", "-f", "-", text=text)
    config = yaml.safe_load(site.plane.kubeconfig.read_text())
    token = site.plane.kubectl("create", "token", "curve-operator", "-n", NAMESPACE).stdout.strip()
    config["users"][0]["user"] = {"token": token}
    (tmp_path / "operator.kubeconfig").write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "operator.kubeconfig"))
    async with connect() as kube:
        site.operator.kube = kube
        yield site
    await site.kubectl("delete", "-f", "-", text=text)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


async def watch_all_secrets(site: Site, stack: ExitStack, directory: Path) -> SecretWatches:
    """Open a watch on every Secret as the bad node, which a pod that mounts them all entitles to that."""
    secrets = [each["metadata"]["name"] for each in await site.all_secrets()]
    spec = {
        "nodeName": BAD_NODE,
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": name, "secret": {"secretName": name}} for name in secrets],
    }
    site.plane.apply(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "all", "namespace": NAMESPACE}, "spec": spec}
    )
    kubectl = [str(program("kubectl")), f"--kubeconfig={site.plane.kubeconfig}"]
    watches = watch_as_node(kubectl, node=BAD_NODE, namespace=NAMESPACE, secrets=secrets, directory=directory)
    return await asyncio.to_thread(stack.enter_context, watches)


async def write_and_verify(volume: BlockVolume, stop: asyncio.Event) -> int:
    """Write blocks and read them back until `stop` is set, and return their number. An I/O error is raised."""
    written = 0
    while not stop.is_set():
        block = os.urandom(4096)
        await volume.write(written % 256 * 4096, block)
        assert bytes(await volume.read(written % 256 * 4096, 4096)) == block
        written += 1
        await asyncio.sleep(0.02)
    return written


async def describe_target(site: Site) -> Target:
    valid = Credentials(
        admin=await site.secret("admin-tls"),
        etcd=await site.secret("etcd-client-tls"),
        keyring=(await site.secret("keyring"))["keyring.json"],
    )
    chunkserver_pod = f"{names.chunkserver_name('demo', 'c0', '/d')}-0"
    return Target(
        valid,
        mds_address=site.status["endpoints"]["mds"][0],
        chunkserver_address=f"{site.pods.address(chunkserver_pod)}:8200",
        etcd_address=f"{site.pods.address('demo-etcd-a-0')}:2379",
    )


async def test_stolen_credentials_are_refused_after_the_replacement_and_io_continues(
    site: Site, stack: ExitStack, tmp_path: Path
) -> None:
    await site.until(lambda: site.status["health"] == "Healthy" and not site.status["waitingFor"])
    # The client shares the files of the MDS, which the kubelet updates.
    files = tmp_path / "demo-mds-0" / "tls"
    tls = TlsFiles(ca=files / "ca.crt", cert=files / "tls.crt", key=files / "tls.key")
    cluster = Cluster(ClientConfig(mds=site.status["endpoints"]["mds"], tls=tls))
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/busy", size=GiB))
    volume = await BlockVolume.open(cluster, path="/busy", timeout=120)
    stop = asyncio.Event()
    writer = asyncio.create_task(write_and_verify(volume, stop))
    slow_pod = f"{names.chunkserver_name('demo', 'c0', '/d')}-0"
    target = await describe_target(site)
    intruder = Intruder(target, tmp_path / "intruder")
    before = await intruder.try_everything(target)
    assert all(before.values()), before
    leaked = {name: await site.secret(name) for name in ("ca", "etcd-ca", "keyring")}
    watches = await watch_all_secrets(site, stack, tmp_path / "watches")
    assert {"demo-ca/tls.key", "demo-keyring/keyring.json"} <= set(watches.find_leaked(await site.all_secrets()))

    # No key changes while the node could read it.
    await site.kube.patch(CurveCluster, "demo", NAMESPACE, {"spec": {"credentials": {"compromisedNodes": [BAD_NODE]}}})
    await site.until(lambda: "kubectl taint node c2" in site.condition["message"])
    await site.kubectl("taint", "node", BAD_NODE, f"{names.TAINT_COMPROMISED}:NoExecute")
    await site.until(lambda: "to leave node c2" in site.condition["message"])
    assert leaked == {name: await site.secret(name) for name in leaked}

    # A pod whose files are not updated holds up the switch to the new keys. The compromised node does not.
    site.pods.stale.add(slow_pod)
    await site.remove_pods(BAD_NODE)
    await site.until(lambda: f"waiting for the pods {slow_pod} to trust the new keys;" in site.condition["message"])
    assert (await site.secret("ca"))["tls.crt"] == leaked["ca"]["tls.crt"]
    site.pods.stale.clear()

    await site.until(lambda: site.condition["reason"] == "Replaced")
    await site.kubectl("wait", "curvecluster/demo", "--for=condition=CredentialsReplaced", "--timeout=30s")
    after = await intruder.try_everything(await describe_target(site))
    assert not any(after.values()), after
    assert not watches.find_leaked(await site.all_secrets())
    phases = [phase for phase, _ in groupby(site.phases) if phase]
    assert phases == ["Isolating", "Renaming", "Distributing", "Switching", "Revoking", "Replaced"]
    assert BAD_NODE not in [member["node"] for member in site.status["etcdMembers"]]
    stored = json.dumps([each["data"] for each in await site.all_secrets()])
    for secret in (*leaked.values(), target.valid.admin, target.valid.etcd):
        assert not any(base64.b64encode(value.encode()).decode() in stored for value in secret.values())

    # A certificate that is issued later does not reach the watches either.
    replaced = await site.secret("admin-tls")
    await site.kubectl("delete", "secret", site.status["endpoints"]["clientSecret"])
    await site.until(lambda: True)
    assert (await site.secret("admin-tls"))["tls.key"] != replaced["tls.key"]
    assert not watches.find_leaked(await site.all_secrets())

    stop.set()
    assert await writer > 100
    await volume.write(0, bytes(4096))
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/later", size=GiB))
    for each in (intruder, volume, cluster):
        await each.close()


async def test_restarts_at_every_deadline_keep_the_data_and_the_quorum_of_etcd(
    restricted_site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = restricted_site
    await site.until(lambda: site.status["health"] == "Healthy" and not site.status["waitingFor"])
    files = tmp_path / "demo-mds-0" / "tls"
    tls = TlsFiles(ca=files / "ca.crt", cert=files / "tls.crt", key=files / "tls.key")
    config = ClientConfig(mds=site.status["endpoints"]["mds"], tls=tls)
    cluster = Cluster(config)
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path="/kept", size=GiB))
    volume = await BlockVolume.open(cluster, path="/kept", timeout=120)
    block = os.urandom(4096)
    await volume.write(0, block)
    await volume.close()
    await cluster.close()
    intruder = Intruder(await describe_target(site), tmp_path / "intruder")

    monkeypatch.setattr(deadline, "PHASE_TIMEOUT", timedelta())
    monkeypatch.setattr(deadline, "TIME_PER_RESTART", timedelta())
    site.pods.stale.add(f"{names.chunkserver_name('demo', 'c0', '/d')}-0")
    await site.kube.patch(CurveCluster, "demo", NAMESPACE, {"spec": {"credentials": {"generation": 1}}})
    await site.until(lambda: site.condition["reason"] == "Replaced")
    await site.until(lambda: site.status["health"] == "Healthy" and not site.status["waitingFor"])

    after = await intruder.try_everything(await describe_target(site))
    assert not any(after.values()), after
    cluster = Cluster(config)
    volume = await BlockVolume.open(cluster, path="/kept", timeout=120)
    assert bytes(await volume.read(0, 4096)) == block
    for each in (intruder, volume, cluster):
        await each.close()


async def test_replacement_ends_after_the_only_etcd_member_was_on_the_compromised_node(
    site: Site, tmp_path: Path
) -> None:
    await site.kube.patch(CurveCluster, "demo", NAMESPACE, {"spec": {"etcd": {"count": 1}}})
    await site.until(lambda: site.status["health"] == "Healthy" and not site.status["waitingFor"])
    (member,) = site.status["etcdMembers"]
    files = tmp_path / "demo-mds-0" / "tls"
    tls = {"ca": str(files / "ca.crt"), "cert": str(files / "tls.crt"), "key": str(files / "tls.key")}
    (tmp_path / "client.yaml").write_text(json.dumps({"mds": site.status["endpoints"]["mds"], "tls": tls}))

    async def curve(*arguments: str) -> str:
        command = [str(Path(sys.executable).with_name("curve")), *arguments]
        environment = {**os.environ, "CURVE_CLIENT_CONFIG": str(tmp_path / "client.yaml")}
        running = asyncio.create_task(
            asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
        )
        await site.until(running.done)
        assert running.result().returncode == 0, running.result().stderr
        return running.result().stdout

    await curve("volume", "create", "/kept", "--size=1GiB")
    await curve("metadata", "backup", str(tmp_path / "backup.db"))
    old_ca = await site.secret("ca")

    await site.kubectl("taint", "node", member["node"], f"{names.TAINT_COMPROMISED}:NoExecute")
    await site.remove_pods(member["node"])
    request = {"spec": {"credentials": {"compromisedNodes": [member["node"]]}}}
    await site.kube.patch(CurveCluster, "demo", NAMESPACE, request)
    await site.until(lambda: "`kubectl annotate" in site.condition["message"])
    assert f"no quorum without {member['name']}" in site.condition["message"]

    await site.kubectl(*shlex.split(site.condition["message"].split("`")[1])[1:])
    await site.until(lambda: "etcd started without its data" in json.dumps(site.status))
    await curve("metadata", "restore", str(tmp_path / "backup.db"))
    await site.until(lambda: site.condition["reason"] == "Replaced")
    assert (await site.secret("ca"))["tls.key"] != old_ca["tls.key"]
    assert "/kept" in await curve("volume", "list")
