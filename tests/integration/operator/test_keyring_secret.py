"""Follow the guide's key commands on a real API server, whose policy must refuse other changes that drop a key."""

import base64
import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_operator import names
from curve_storage.crypto import keyring
from curve_storage.crypto.keyring import Keyring
from testkit.docs.documents import ROOT
from testkit.docs.guides import Guides
from tests.support.chart_objects import manifests
from tests.support.cluster_edits import BASE
from tests.support.control_plane import ControlPlane, program

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(400), pytest.mark.slow]
SYSTEM = "curve-system"
STANDBY = "standby"
SECRET = "curve-keys"
KUBECTL = """#!/bin/sh
case " $* " in *" exec "*) exec cat {directory}/key-list ;; *) exec {real} "$@" ;; esac
"""
"""No pod runs, so a file provides the output of `curve key list`."""


class Site:
    """A namespace with a CurveCluster and its keyring."""

    def __init__(self, plane: ControlPlane, namespace: str) -> None:
        self.plane = plane
        self.namespace = namespace

    def kubectl(self, *arguments: str, text: str | None = None) -> str:
        """Run kubectl, and return its error or an empty string."""
        done = self.plane.kubectl("-n", self.namespace, *arguments, text=text)
        return done.stderr if done.returncode else ""

    def create_cluster(self) -> None:
        spec = BASE | {"encryption": {"secretName": SECRET}}
        metadata = {"name": "curve", "namespace": self.namespace}
        self.plane.apply(
            {"apiVersion": "operator.curve.io/v1", "kind": "CurveCluster", "metadata": metadata, "spec": spec}
        )

    def read(self) -> Keyring:
        found = self.plane.kubectl("-n", self.namespace, "get", "secret", SECRET, r"-ojsonpath={.data.keys\.json}")
        return keyring.parse(base64.b64decode(found.stdout), SECRET)

    def sync(self, text: str, *options: str, name: str = SECRET) -> str:
        """Apply the Secret as a GitOps tool or a secret manager does, and return the refusal."""
        data = {keyring.SECRET_KEY: base64.b64encode(text.encode()).decode()}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
        return self.kubectl("apply", "--server-side", "--force-conflicts", "-f-", *options, text=json.dumps(secret))

    def try_deletion(self) -> str:
        return self.kubectl("delete", "secret", SECRET, "--dry-run=server")


def wait(condition: Callable[[], object]) -> None:
    """Wait for the API server, which learns of policies and their parameters with a delay."""
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def make_keyring(count: int) -> Keyring:
    made = keyring.with_new_key(None, os.urandom(32))
    for _ in range(count - 1):
        made = keyring.with_new_key(made, os.urandom(32))
    return made


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the package's cleanup, because this module has its own control plane."""


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with ControlPlane(tmp_path_factory.mktemp("keyring")) as started:
        started.apply((ROOT / "crds" / "operator.curve.io_curveclusters.yaml").read_text())
        assert started.kubectl("wait", "--for=condition=Established", "crd", "--all").returncode == 0
        values = {"operator": {"watchNamespaces": ["*"]}}
        started.apply(manifests("curve", SYSTEM, values, "--show-only=templates/operator/protection.yaml"))
        yield started


def create_site(plane: ControlPlane, namespace: str, keys: Keyring) -> Site:
    plane.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
    site = Site(plane, namespace)
    assert not site.sync(keys.encode())
    site.create_cluster()
    wait(site.try_deletion)
    return site


def add_controller(site: Site) -> None:
    """Create the CSI controller's Deployment, and mark its pod as running."""
    labels = {names.LABEL_NAME: "curve-csi", names.LABEL_COMPONENT: "controller"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "driver", "image": "curve"}]}}
    metadata = {"name": "curve-csi-controller", "namespace": site.namespace, "labels": labels}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    site.plane.apply({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec})

    def find_pod() -> str:
        return site.plane.kubectl("-n", site.namespace, "get", "pods", "--output=name").stdout.strip()

    wait(find_pod)
    container: dict[str, Any] = {"name": "driver", "ready": True, "restartCount": 0, "image": "", "imageID": ""}
    status = {"phase": "Running", "containerStatuses": [container | {"state": {"running": {}}}]}
    assert not site.kubectl("patch", find_pod(), "--subresource=status", "--patch", json.dumps({"status": status}))


def test_guide_rotates_at_two_sites_and_removes_only_unused_keys(plane: ControlPlane, tmp_path: Path) -> None:
    before = make_keyring(3)
    unused, needed, previous = before.keys
    a, b = (create_site(plane, namespace, before) for namespace in (SYSTEM, STANDBY))
    add_controller(a)
    # The cluster has not seen the rotation yet.
    states = {unused: "unused", needed: "needed", previous: "active"}
    (tmp_path / "key-list").write_text(json.dumps([{"key": key, "state": state} for key, state in states.items()]))
    (kubectl := tmp_path / "kubectl").write_text(KUBECTL.format(directory=tmp_path, real=program("kubectl")))
    kubectl.chmod(0o755)
    guides = Guides(kubectl, plane.kubeconfig, tmp_path)

    guides.follow("encrypt-data", "Rotate the key", {"curve key": f"curve --curve-namespace={SYSTEM} key"})
    (pruned,) = tmp_path.glob("keys-*-pruned.json")
    (rotated,) = set(tmp_path.glob("keys-*.json")) - {pruned}
    after = keyring.load(rotated)
    assert list(after.keys) == [*before.keys, after.active]
    assert a.read() == keyring.load(pruned) == keyring.without_keys(after, [unused])

    at_standby = {"--context=b": f"--curve-namespace={STANDBY}", "$keyring": rotated.name}
    guides.follow("encrypt-data", "Share the key with a standby site", at_standby)
    assert b.read() == after

    # A tool that manages the Secret cannot undo the rotation, but can follow it and the removal.
    assert f"drop the key(s) {after.active} from" in a.sync(before.encode())
    assert not a.sync(rotated.read_text()) and not a.sync(pruned.read_text())

    restoring = {"curve key": f"curve --curve-namespace={SYSTEM} key", "$keyring": rotated.name}
    guides.follow("encrypt-data", "If a key is missing", restoring)
    assert a.read() == after and f"drop the key(s) {unused} from" in a.sync(pruned.read_text())


def test_only_changes_that_keep_every_key_are_admitted(plane: ControlPlane) -> None:
    keys = make_keyring(100)
    site = create_site(plane, "edits", keys)
    first, *_ = keys.keys
    document = json.loads(keys.encode())
    admitted = [
        *(" " * offset + json.dumps(document, separators=(",", ":")) for offset in range(3)),
        json.dumps(document, indent="\t", sort_keys=True).replace("/", "\\/").replace("\n", "\r\n"),
        keys.encode().replace(first, "renamed"),
        keyring.with_new_key(keys, bytes(32)).encode(),
    ]
    for text in admitted:
        assert not site.sync(text, "--dry-run=server")
    refused = [
        keyring.without_keys(keys, [first]).encode(),
        Keyring(keys.active, keys.keys | {first: bytes(32)}).encode(),
        make_keyring(1).encode(),
        "",
    ]
    for text in refused:
        refusal = site.sync(text)
        assert "would drop" in refusal and document["keys"][first] not in refusal
    assert "would drop" in site.kubectl("patch", "secret", SECRET, "--type=merge", '--patch={"data": null}')
    assert "would drop" in site.kubectl("delete", "--raw", "/api/v1/namespaces/edits/secrets")
    assert site.read() == keys

    assert not site.sync('{"other": "content"}', name="unrelated")
    assert not site.kubectl("delete", "secret", "unrelated")


def test_secret_can_be_deleted_as_the_refusal_says_or_without_a_cluster(plane: ControlPlane) -> None:
    site = create_site(plane, "deletion", make_keyring(2))
    assert not site.kubectl("patch", "curvecluster", "curve", "--type=merge", '--patch={"spec": {"encryption": null}}')
    assert not site.kubectl(*site.try_deletion().rpartition("anyway: kubectl ")[2].split())
    assert not site.kubectl("delete", "secret", SECRET)

    assert not site.sync(make_keyring(1).encode()) and site.try_deletion()
    assert not site.kubectl("delete", "curvecluster", "curve")
    wait(lambda: not site.try_deletion())


def test_namespace_with_backups_is_deleted_only_after_a_confirmation(plane: ControlPlane) -> None:
    site = create_site(plane, "backed-up", make_keyring(1))
    # The finalizer keeps the cluster, and with it the policy, in place until the Secret is gone.
    change = {"metadata": {"finalizers": ["example.com/keep"]}, "status": {"lastBackup": "2026-01-01T00:00:00Z"}}
    for options in ((), ("--subresource=status",)):
        assert not site.kubectl("patch", "curvecluster", "curve", "--type=merge", "-p", json.dumps(change), *options)
    deletion = ("delete", "namespace", site.namespace, "--wait=false")
    wait(lambda: "whose keyring would be deleted" in site.kubectl(*deletion, "--dry-run=server"))
    assert not site.kubectl("annotate", "curvecluster", "curve", f"{names.ANNOTATION_CONFIRM}=curve")
    wait(lambda: not site.kubectl(*deletion))
    wait(lambda: "NotFound" in site.kubectl("get", "secret", SECRET))
