"""Tests for renewing and storing node certificates, and for finding where file systems are published."""

import base64
import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from curve_csi.fs.mount_access import MountAccessPublisher, publications, summarize_pod, summarize_volume
from curve_csi.kube.node_certificate import NodeCertificate, find_certificate_problem, is_renewal_due
from curve_kube.client import KubeClient
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume
from curve_operator.controllers.node_certificates import certify
from curve_operator.pki import authority as tls
from curve_storage.aio import repeat
from curve_storage.client import node_certificate
from curve_storage.client.config import load_client_config
from curve_storage.errors import PermissionDenied
from curve_storage.proto import filesystems_pb2
from curve_storage.rpc.caller_identity import Caller, CallerRole
from tests.support.fake_api_server import FakeApiServer

NOW = datetime(2026, 1, 1, tzinfo=UTC)
NODE = Caller(CallerRole.NODE, "a")


def test_certificate_check_reports_each_problem_and_renewal_is_due_with_age() -> None:
    ours, another = (tls.new_authority("curve", NOW) for _ in range(2))
    good, second = (tls.issue(ours, "node a", ["curve:node:a"], NOW) for _ in range(2))
    bundle = another.bundle() + ours.bundle()
    assert find_certificate_problem(good.cert, good.key, bundle, NODE, NOW) == ""
    assert find_certificate_problem(b"", b"", bundle, NODE, NOW) == "there is no certificate"
    assert find_certificate_problem(good.cert[:200], good.key, bundle, NODE, NOW) == "the certificate cannot be read"
    assert find_certificate_problem(good.cert, good.key[:100], bundle, NODE, NOW) == "the certificate cannot be read"
    assert (
        find_certificate_problem(good.cert, second.key, bundle, NODE, NOW)
        == "the private key does not match the certificate"
    )
    assert (
        find_certificate_problem(good.cert, good.key, bundle, Caller(CallerRole.NODE, "clone"), NOW)
        == "the certificate belongs to another node"
    )
    assert "expired" in find_certificate_problem(good.cert, good.key, bundle, NODE, NOW + tls.LEAF_LIFETIME)
    assert "this cluster's CA" in find_certificate_problem(good.cert, good.key, another.bundle(), NODE, NOW), (
        "the cluster was made anew"
    )
    assert [is_renewal_due(good.cert, ours.bundle(), NOW + timedelta(days=days)) for days in (100, 130)] == [
        False,
        True,
    ]


class Signer:
    """A fake API server and operator that signs certificates. Its clock is `ahead` of the node's."""

    def __init__(self, directory: Path) -> None:
        self.now = NOW
        self.ahead = timedelta(0)
        self.asked = 0
        self._folder = directory
        self._given = ""
        self.trust(tls.new_authority("curve", NOW))
        files = {"ca": directory / "ca.crt", "cert": directory / "tls.crt", "key": directory / "tls.key"}
        (directory / "client.yaml").write_text(json.dumps({"mds": ["mds:1"], "tls": files}, default=str))
        self.plugin = NodeCertificate(
            cast(Any, self), NODE, "s", directory / "client.yaml", directory, lambda: self.now
        )

    def trust(self, authority: tls.Authority) -> None:
        self.authority = authority
        (self._folder / "ca.crt").write_bytes(authority.bundle())

    @property
    def held(self) -> bytes:
        return node_certificate.read(self._folder)[0]

    async def create(self, kind: Any, body: Any) -> Any:
        self.asked += 1
        self._given = base64.b64encode(
            certify(from_manifest(kind, body), NODE, self.authority, self.now + self.ahead)
        ).decode()
        return {"metadata": {"name": "r"}}

    async def require(self, kind: Any, name: str) -> Any:
        return from_manifest(kind, {"status": {"certificate": self._given}})


@pytest.mark.virtual_time
async def test_node_renews_certificate_before_compromised_ca_is_removed(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    await signer.plugin.renew_if_needed()
    signer.now += timedelta(days=2)
    signer.trust(tls.new_authority("curve", signer.now, (signer.authority.current.cert,)))
    await signer.plugin.renew_if_needed()
    assert signer.asked == 1, "the daemons may not know the new one yet"
    signer.now += tls.CA_OVERLAP / 2
    for _ in range(2):
        await signer.plugin.renew_if_needed()
    assert tls.is_signed_by(signer.held, signer.authority) and signer.asked == 2


@pytest.mark.virtual_time
async def test_future_dated_certificate_does_not_replace_valid_one(tmp_path: Path) -> None:
    signer = Signer(tmp_path)
    signer.ahead = timedelta(days=200)
    # A node without a certificate accepts it, because the node's own clock may be the wrong one.
    await signer.plugin.renew_if_needed()
    signer.ahead = timedelta(0)
    await signer.plugin.renew_if_needed()
    good = signer.held
    assert tls.issued_at(good) == NOW
    signer.now, signer.ahead = NOW + timedelta(days=40), timedelta(days=200)
    with pytest.raises(PermissionDenied, match="clock"):
        await signer.plugin.renew_if_needed()
    assert signer.held == good and signer.plugin.problem is None


async def test_node_with_fast_clock_does_not_renew_continuously(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    signer = Signer(tmp_path)
    slept = 0.0
    signer.now, signer.ahead = NOW + timedelta(days=40), timedelta(days=-40)

    async def sleep(seconds: float, wake: None) -> None:
        nonlocal slept
        if (slept := slept + seconds) > 3600:
            raise TimeoutError

    monkeypatch.setattr(repeat, "_pause", sleep)
    with pytest.raises(TimeoutError):
        await signer.plugin.run()
    assert signer.asked < 10 and signer.plugin.problem is None


def test_volume_host_uses_shared_certificate_until_its_node_has_its_own(tmp_path: Path) -> None:
    shared = tmp_path / "tls"
    directory = tmp_path / "certificate"
    client = tmp_path / "client.yaml"
    shared.mkdir()
    files = {"ca": shared / "ca.crt", "cert": shared / "tls.crt", "key": shared / "tls.key"}
    for path in files.values():
        path.write_text("shared")
    client.write_text(json.dumps({"mds": ["mds:1"], "tls": files}, default=str))

    def start() -> Any:
        return load_client_config(client, {node_certificate.DIRECTORY_VARIABLE: str(directory)}).tls

    running = start()
    assert running.key.read_text() == "shared" and node_certificate.read(directory) == (b"", b"")
    for text in (b"first", b"second"):
        node_certificate.store(directory, text, text + b" key")
        assert all(
            (each.cert.read_bytes(), each.key.read_bytes()) == (text, text + b" key") for each in (running, start())
        )
    assert running.ca == files["ca"] and running.key.stat().st_mode & 0o077 == 0
    assert len(list(directory.iterdir())) == 2, "no old key stays"


def test_filesystem_is_published_for_bound_claims_of_live_pods() -> None:
    def pod(node: str, namespace: str = "a", phase: str = "Pending", **metadata: Any) -> Any:
        volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "tmp", "ephemeral": {}}]
        spec = {"nodeName": node, "volumes": [*volumes, {"name": "other", "emptyDir": {}}]}
        metadata |= {"name": node, "namespace": namespace}
        return summarize_pod(from_manifest(Pod, {"metadata": metadata, "spec": spec, "status": {"phase": phase}}))

    def volume(claim: str, handle: str, driver: str = "fs", phase: str = "Bound") -> Any:
        spec = {"csi": {"driver": driver, "volumeHandle": handle}, "claimRef": {"namespace": "a", "name": claim}}
        return summarize_volume(from_manifest(PersistentVolume, {"spec": spec, "status": {"phase": phase}}), "fs")

    mirror = {"kubernetes.io/config.mirror": "1"}
    pods = [pod("n0"), pod("n1"), pod("n2", "b"), pod("n3", phase="Failed"), pod("n4", annotations=mirror), pod("")]
    volumes = [
        volume("data", "1.c/shared/tree"),
        volume("n1-tmp", "/whole"),
        volume("data", "/earlier", phase="Released"),
        volume("data", "/foreign", driver="another"),
        volume("n0-tmp", "no handle"),
    ]
    found = publications(filter(None, pods), filter(None, volumes))
    assert found == {("shared", "n0"), ("shared", "n1"), ("whole", "n1")}


@pytest.mark.parametrize(("volumes", "is_revoked"), [([], True), ("odd", False)])
async def test_access_is_not_revoked_while_a_pod_cannot_be_read(volumes: Any, *, is_revoked: bool) -> None:
    api = FakeApiServer()
    api.add(PersistentVolume)
    api.add(Pod, {"metadata": {"name": "p", "uid": "p"}, "spec": {"nodeName": "n1", "volumes": volumes}})
    mds = AsyncMock()
    mds.filesystems.List.return_value = SimpleNamespace(filesystems=[SimpleNamespace(name="shared", nodes=["n1"])])
    publisher = MountAccessPublisher(KubeClient(api), mds, "fs")
    for cache in (publisher._pods, publisher._volumes):
        await cache._list()
    for _ in range(2):
        await publisher._withdraw()
    requests = [call.args[0] for call in mds.filesystems.Publish.await_args_list]
    assert requests == [filesystems_pb2.PublishRequest(name="shared", remove=["n1"])] * is_revoked
