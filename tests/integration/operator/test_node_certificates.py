"""Test node certificates and file system publishing on a real API server, with the RBAC of the charts."""

import asyncio
import base64
import json
import re
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest
import yaml
from cryptography import x509

from curve_csi.fs import mount_access
from curve_csi.kube.node_certificate import NodeCertificate
from curve_csi.main import Driver
from curve_csi.options import parse
from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.credentials import from_service_account
from curve_kube.direct import DirectConnection
from curve_kube.objects.access import CertificateSigningRequest
from curve_kube.objects.core import Secret
from curve_kube.objects.custom import CurveCluster
from curve_operator import names
from curve_operator.controllers import node_certificates
from curve_operator.controllers.cluster.secrets import authority_data
from curve_operator.kube.connection import connect
from curve_operator.kube.secrets import encode
from curve_operator.pki import authority
from curve_storage.client import node_certificate
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError, PermissionDenied, Unavailable
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.rpc.caller_identity import ADMINISTRATOR, Caller, CallerRole
from tests.support.chart_objects import only, rendered
from tests.support.control_plane import ControlPlane
from tests.support.ports import free_ports

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(300),
    pytest.mark.slow,
]
NAMESPACE = "certified"
SIGNER = f"operator.curve.io/{NAMESPACE}.curve"


def pod(name: str, node: str, account: str = "default", **spec: Any) -> dict[str, Any]:
    spec |= {"nodeName": node, "serviceAccountName": account, "containers": [{"name": "c", "image": "i"}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec}


class CertificateHarness:
    """A namespace with the chart's RBAC objects, CA Secrets and pods to which tokens can be bound."""

    def __init__(self, plane: ControlPlane, directory: Path) -> None:
        self.plane = plane
        self.folder = directory
        self.config = yaml.safe_load(plane.kubeconfig.read_text())
        self.authority = authority.new_authority("curve", datetime.now(UTC))
        plane.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
        self.objects = rendered("curve", NAMESPACE, None, only("operator", "csi"), "--no-hooks")
        plane.apply(*(each for each in self.objects if "Role" in each["kind"] or each["kind"] == "ServiceAccount"))
        metadata = {"namespace": NAMESPACE, "labels": names.labels("curve", "ca")}
        secret = {"apiVersion": "v1", "kind": "Secret", "data": encode(authority_data(self.authority))}
        plane.apply(
            *({**secret, "metadata": {**metadata, "name": name}} for name in ("curve-ca", "curve-etcd-ca")),
            pod("plugin-0", "n0", "curve-csi-node"),
            pod("plugin-1", "n1", "curve-csi-node"),
            pod("controller", "n0", "curve-csi-controller"),
            pod("controller-1", "n1", "curve-csi-controller"),
            pod("host", "n0", "curve-volumehost"),
        )
        (directory / "ca.crt").write_bytes(self.authority.bundle())
        files = {"ca": str(directory / "ca.crt"), "cert": str(directory / "tls.crt"), "key": str(directory / "tls.key")}
        (directory / "client.yaml").write_text(json.dumps({"mds": ["mds:1"], "tls": files}))

    def token(self, account: str, bound_to: str = "") -> str:
        bound = ["--bound-object-kind=Pod", f"--bound-object-name={bound_to}"] if bound_to else []
        done = self.plane.kubectl("create", "token", account, "-n", NAMESPACE, *bound)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def api(self, account: str, bound_to: str = "") -> KubeClient:
        cluster = self.config["clusters"][0]["cluster"]
        directory = self.folder / f"{account}-{bound_to}"
        directory.mkdir(exist_ok=True)
        (directory / "ca.crt").write_bytes(base64.b64decode(cluster["certificate-authority-data"]))
        (directory / "token").write_text(self.token(account, bound_to))
        return KubeClient(DirectConnection(from_service_account(cluster["server"], directory), short_lived=True))

    def plugin(self, api: KubeClient, node: str, signer: str = SIGNER, days: int = 0) -> NodeCertificate:
        """Return a client that wants the certificate of a node, or an administrator's if `node` is empty."""
        now = datetime.now(UTC) + timedelta(days=days)
        holder = Caller(CallerRole.NODE, node) if node else ADMINISTRATOR
        return NodeCertificate(
            api, holder, signer, self.folder / "client.yaml", self.folder / (node or "admin"), lambda: now
        )


@pytest.fixture(scope="module")
def site(kubernetes: ControlPlane, tmp_path_factory: pytest.TempPathFactory) -> CertificateHarness:
    return CertificateHarness(kubernetes, tmp_path_factory.mktemp("certified"))


@pytest.fixture
async def operator(site: CertificateHarness, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[KubeClient]:
    user = {**site.config["users"][0], "user": {"token": site.token("curve-operator")}}
    (site.folder / "operator").write_text(yaml.safe_dump({**site.config, "users": [user]}))
    monkeypatch.setenv("KUBECONFIG", str(site.folder / "operator"))
    async with connect() as kube:
        yield kube


async def until(done: Callable[[], Any]) -> None:
    async with asyncio.timeout(60):
        while not done():
            await asyncio.sleep(0.05)


async def wait_for_csrs(site: CertificateHarness, *signers: str) -> list[Any]:
    """Wait until each signer has a CertificateSigningRequest, and return the requests."""
    async with asyncio.timeout(60):
        while True:
            listed = await asyncio.to_thread(site.plane.kubectl, "get", "csr", "-o", "json")
            found = [each for each in json.loads(listed.stdout)["items"] if each["spec"]["signerName"] in signers]
            if {each["spec"]["signerName"] for each in found} == set(signers):
                return found
            await asyncio.sleep(0.1)


async def test_a_node_gets_its_own_certificate_and_no_other(site: CertificateHarness, operator: KubeClient) -> None:
    (node,) = (
        each for each in site.objects if (each["kind"], each["metadata"]["name"]) == ("DaemonSet", "curve-csi-node")
    )
    assert f"--certificate-signer={SIGNER}" in node["spec"]["template"]["spec"]["containers"][0]["args"]
    first = site.api("curve-csi-node", "plugin-0")
    plugin = site.plugin(first, "n0")
    asking = asyncio.create_task(plugin.renew_if_needed())
    await wait_for_csrs(site, SIGNER)
    assert not asking.done() and plugin.problem and "there is no certificate" in plugin.problem, "no operator runs yet"
    serving = asyncio.create_task(node_certificates.serve(operator, [NAMESPACE]))
    try:
        await asyncio.wait_for(asking, 60)
        assert plugin.problem is None
        held = node_certificate.read(site.folder / "n0")
        names_in = x509.load_pem_x509_certificate(held[0]).extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
        assert list(names_in.value) == [x509.UniformResourceIdentifier("curve:node:n0")]

        for api, why in (
            (first, "belongs to another node"),
            (site.api("curve-csi-node"), "not bound to a pod"),
        ):
            with pytest.raises(PermissionDenied, match=why):
                await asyncio.wait_for(site.plugin(api, "n1").renew_if_needed(), 60)
        site.plane.kubectl(
            "create", "clusterrolebinding", "anybody-asks", f"--clusterrole={NAMESPACE}-curve-csi-node",
            f"--serviceaccount={NAMESPACE}:curve-volumehost",
        )  # fmt: skip
        with pytest.raises(PermissionDenied, match="curve-volumehost, but only"):
            await asyncio.wait_for(site.plugin(site.api("curve-volumehost", "host"), "n1").renew_if_needed(), 60)
        with pytest.raises(PermissionDenied, match="unusable"):
            await asyncio.wait_for(site.plugin(first, "").renew_if_needed(), 60)
        second = site.api("curve-csi-node", "plugin-1")
        of_etcd = asyncio.create_task(site.plugin(second, "n1", f"{SIGNER}-etcd").renew_if_needed())
        foreign = asyncio.create_task(site.plugin(second, "n1", "example.com/other").renew_if_needed())
        await wait_for_csrs(site, f"{SIGNER}-etcd", "example.com/other")
        # The operator handles requests in order, so by the time it signs this one it has skipped the two above.
        await asyncio.wait_for(site.plugin(first, "n0", days=31).renew_if_needed(), 60)
        assert not any(each.get("status") for each in await wait_for_csrs(site, f"{SIGNER}-etcd", "example.com/other"))
        assert node_certificate.read(site.folder / "n0") not in (held, (b"", b"")), "it was due"
        assert not of_etcd.done() and not foreign.done()
        assert node_certificate.read(site.folder / "n1") == (b"", b"")
        of_etcd.cancel()
        foreign.cancel()

        spec = {"nodes": ["n0"], "metaserver": {}, "credentials": {"compromisedNodes": ["n1"]}}
        metadata = {"name": "curve", "namespace": NAMESPACE}
        site.plane.apply({"apiVersion": names.API, "kind": names.KIND, "metadata": metadata, "spec": spec})
        with pytest.raises(PermissionDenied, match="compromisedNodes"):
            await asyncio.wait_for(site.plugin(second, "n1").renew_if_needed(), 60)
        controller = site.plugin(site.api("curve-csi-controller", "controller-1"), "")
        with pytest.raises(PermissionDenied, match="compromisedNodes"):
            await asyncio.wait_for(controller.renew_if_needed(), 60)
        # A token that the intruder has copied ends with its pod.
        site.plane.kubectl("delete", "pod", "controller-1", "-n", NAMESPACE, "--force")
        with pytest.raises(CurveError, match=r"401|pod does not exist"):
            await asyncio.wait_for(controller.renew_if_needed(), 60)

        # A rollback of the release drops the list, but not the taint, which the node plugin tolerates.
        tainted = {"taints": [{"key": names.TAINT_COMPROMISED, "effect": "NoExecute"}]}
        del spec["credentials"]
        site.plane.apply(
            {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "spec": tainted},
            {"apiVersion": names.API, "kind": names.KIND, "metadata": metadata, "spec": spec},
        )
        with pytest.raises(PermissionDenied, match="has the taint"):
            await asyncio.wait_for(site.plugin(second, "n1").renew_if_needed(), 60)
    finally:
        serving.cancel()
        site.plane.kubectl("delete", "node", "n1", "--ignore-not-found")

    nowhere = KubeClient(DirectConnection(from_service_account("https://127.0.0.1:1", site.folder), short_lived=True))
    # A restarted plugin with a valid certificate does not need the API server.
    await site.plugin(nowhere, "n0").renew_if_needed()
    late = site.plugin(nowhere, "n0", days=85)
    with pytest.raises(Unavailable):
        await late.renew_if_needed()
    assert late.problem is None

    requests = json.loads(site.plane.kubectl("get", "csr", "-o", "json").stdout)["items"]
    waiting = {each["spec"]["signerName"]: each["metadata"]["name"] for each in requests}
    approval = {"status": {"conditions": [{"type": "Approved", "status": "True"}]}}
    with pytest.raises(PermissionDenied):
        await operator.patch(
            CertificateSigningRequest, waiting["example.com/other"], "", approval, subresource="approval"
        )
    with pytest.raises(PermissionDenied, match="403"):
        await first.require(Secret, "curve-ca", NAMESPACE)


@pytest.mark.parametrize("isolation", ["taint", "label", "deletion"])
async def test_isolation_ends_the_requests_that_a_node_has_left_for_a_missing_cluster(
    site: CertificateHarness, operator: KubeClient, isolation: str
) -> None:
    """Each round retries all open requests, so thousands of them would keep the operator from reaching new ones."""
    name = f"intruder-{isolation}"
    signer = node_certificates.SignerCluster(NAMESPACE, name)
    site.plane.apply(pod(name, name, "curve-csi-node"))
    plugin = site.plugin(site.api("curve-csi-node", name), name, f"operator.curve.io/{NAMESPACE}.{name}")
    asking = asyncio.create_task(plugin.renew_if_needed())
    try:
        (request,) = await wait_for_csrs(site, f"operator.curve.io/{NAMESPACE}.{name}")
        with pytest.raises(Unavailable, match="does not exist"):
            await node_certificates.process_request(operator, request, signer, datetime.now(UTC))
        if isolation == "taint":
            tainted = {"taints": [{"key": names.TAINT_COMPROMISED, "effect": "NoExecute"}]}
            site.plane.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": tainted})
        elif isolation == "label":
            metadata = {"name": name, "labels": {names.LABEL_COMPROMISED: "true"}}
            site.plane.apply({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
        else:
            site.plane.kubectl("delete", "pod", name, "-n", NAMESPACE, "--force")
        await node_certificates.process_request(operator, request, signer, datetime.now(UTC))
        decided = await operator.require(CertificateSigningRequest, request["metadata"]["name"])
        assert [each.type for each in decided.status.conditions] == ["Denied"]
    finally:
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)
        site.plane.kubectl("delete", "node", name, "--ignore-not-found")


async def test_node_plugin_with_chart_arguments_becomes_ready_once_it_has_certificate(
    site: CertificateHarness, operator: KubeClient, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (node,) = (each for each in site.objects if each["kind"] == "DaemonSet" and "csi-node" in each["metadata"]["name"])
    site.api("curve-csi-node", "plugin-1")
    monkeypatch.setattr(credentials, "_SERVICE_ACCOUNT_DIRECTORY", site.folder / "curve-csi-node-plugin-1")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", site.config["clusters"][0]["cluster"]["server"].rpartition(":")[2])
    (port,) = free_ports(1)
    line = " ".join(node["spec"]["template"]["spec"]["containers"][0]["args"])
    for there, here in (
        ("/etc/curve", site.folder),
        ("/var/lib", tmp_path),
        ("/csi/", f"{tmp_path}/"),
        ("/fs-csi/csi", f"{tmp_path}/fs"),
        ("--registration-dir=/registration", "--node=n1"),
        ("$(NODE_NAME)", "n1"),
        ("0.0.0.0:9808", f"127.0.0.1:{port}"),
    ):
        line = line.replace(there, str(here))

    async def ready() -> bool:
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/readyz") as answer:
            return answer.status == 200

    driver = Driver(parse(["node", *line.split()]))
    await driver.start()
    assert not await ready()
    serving = asyncio.create_task(node_certificates.serve(operator, [NAMESPACE]))
    try:
        async with asyncio.timeout(60):
            while not await ready():
                await asyncio.sleep(0.1)
        assert all(node_certificate.read(tmp_path / "curve" / "certificate"))
        assert await driver._nodes.exists("n1") and not await driver._nodes.exists("no/such")
    finally:
        serving.cancel()
        await driver.stop()


async def test_controller_with_chart_arguments_gets_an_administrators_certificate_from_a_renamed_ca(
    site: CertificateHarness, operator: KubeClient, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (deployment,) = (
        each
        for each in site.objects
        if (each["kind"], each["metadata"]["name"]) == ("Deployment", "curve-csi-controller")
    )
    container = deployment["spec"]["template"]["spec"]["containers"][0]
    site.api("curve-csi-controller", "controller")
    monkeypatch.setattr(credentials, "_SERVICE_ACCOUNT_DIRECTORY", site.folder / "curve-csi-controller-controller")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", site.config["clusters"][0]["cluster"]["server"].rpartition(":")[2])

    # After a replacement, the CA's Secret has another name.
    suffix = "-1-0123456789abcdef"
    renamed = authority.new_authority("curve", datetime.now(UTC))
    secret = {"name": f"curve-ca{suffix}", "namespace": NAMESPACE, "labels": names.labels("curve", "ca")}
    cluster = {"metadata": {"name": "curve", "namespace": NAMESPACE}, "spec": {"nodes": ["n0"], "metaserver": {}}}
    site.plane.apply(
        {"apiVersion": "v1", "kind": "Secret", "metadata": secret, "data": encode(authority_data(renamed))},
        {"apiVersion": names.API, "kind": names.KIND, **cluster},
    )
    await operator.patch(CurveCluster, "curve", NAMESPACE, {"status": {"secretSuffix": suffix}}, subresource="status")
    (tmp_path / "ca.crt").write_bytes(renamed.bundle())
    (tmp_path / "client.yaml").write_text(
        (site.folder / "client.yaml").read_text().replace(str(site.folder), str(tmp_path))
    )

    def local(text: str) -> str:
        return re.sub("/etc/curve|/run/curve", str(tmp_path), text)

    wanted = [local(each) for each in container["args"] if each.startswith(("--client", "--certificate"))]
    driver = Driver(parse(["controller", f"--endpoint=unix://{tmp_path}/csi.sock", "--node=n0", *wanted]))
    await driver.start()
    serving = asyncio.create_task(node_certificates.serve(operator, [NAMESPACE]))
    try:
        await until(lambda: driver._readiness_problem() is None)
        assert driver._cluster is not None
        # `curve` in the pod finds the same certificate through the environment.
        environ = {each["name"]: local(each["value"]) for each in container["env"]}
        files = load_client_config(tmp_path / "client.yaml", environ).tls
        assert files is not None and files == driver._cluster.config.tls
        assert authority.is_signed_by(files.cert.read_bytes(), renamed)
        extensions = x509.load_pem_x509_certificate(files.cert.read_bytes()).extensions
        roles = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert list(roles) == [x509.UniformResourceIdentifier(ADMINISTRATOR.uri)]
    finally:
        serving.cancel()
        await driver.stop()


async def test_file_systems_are_published_to_the_nodes_of_their_pods(
    site: CertificateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mount_access, "REVOKE_CHECK_INTERVAL", 0.3)
    nodes: dict[str, set[str]] = {"shared": {"n2"}, "other": set()}
    looks: list[Any] = []

    async def listing(request: Any) -> pb.ListReply:
        looks.append(request)
        return pb.ListReply(filesystems=[pb.Filesystem(name=name, nodes=some) for name, some in nodes.items()])

    async def publish(request: pb.PublishRequest) -> None:
        nodes[request.name] = (nodes[request.name] | {*request.add}) - {*request.remove}

    mds = cast(Any, SimpleNamespace(filesystems=SimpleNamespace(List=listing, Publish=publish)))
    blind = asyncio.create_task(
        mount_access.MountAccessPublisher(
            KubeClient(DirectConnection(from_service_account("https://127.0.0.1:1", site.folder), short_lived=True)),
            mds,
            "fs",
        ).run()
    )
    # By the second poll, the publisher would have revoked the access.
    await until(lambda: len(looks) >= 3)
    blind.cancel()
    assert nodes["shared"] == {"n2"}, "who cannot see the pods takes nothing back"

    for name, claim in (("shared", "data"), ("other", "unused")):
        spec = {
            "capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteMany"],
            "csi": {"driver": "fs", "volumeHandle": f"1.c/{name}/tree"},
            "claimRef": {"namespace": NAMESPACE, "name": claim},
        }
        site.plane.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
        site.plane.kubectl("patch", "pv", name, "--subresource=status", '--patch={"status":{"phase":"Bound"}}')
    volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]
    site.plane.apply(pod("early", "n0", "curve-csi-node", volumes=volumes))
    running = asyncio.create_task(mount_access.MountAccessPublisher(site.api("curve-csi-controller"), mds, "fs").run())
    try:
        await until(lambda: nodes["shared"] == {"n0"})
        site.plane.apply(pod("late", "n1", "curve-csi-node", volumes=volumes))
        await until(lambda: nodes["shared"] == {"n0", "n1"})
        site.plane.kubectl("delete", "pod", "early", "-n", NAMESPACE, "--force")
        await until(lambda: nodes == {"shared": {"n1"}, "other": set()})
    finally:
        running.cancel()
        site.plane.kubectl("delete", "pv", "shared", "other", "--wait=false")
        for name in nodes:
            site.plane.kubectl("patch", "pv", name, '--patch={"metadata":{"finalizers":null}}')
