"""Tests for how a change of `spec.tls.mode` reaches the pods, and for the condition that reports its progress."""

from dataclasses import replace
from pathlib import PurePath
from typing import Any

import pytest

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.controllers.cluster import tls_mode
from curve_operator.model.actions import Apply
from curve_operator.model.daemon_config import TLS
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.replacement import CredentialsView
from curve_storage.startup.tls_mode import FILE_NAME
from curve_storage.telemetry.credentials import CredentialReport
from tests.unit.operator.conftest import DIRECTORIES, World

CLEAR = "AuthenticateOnly"
ENCRYPT = "Encrypt"


def running_pod(component: str, node: str, secret: str) -> Pod:
    labels = {names.LABEL_NAME: names.APPLICATION, names.LABEL_COMPONENT: component}
    spec = {
        "nodeName": node,
        "containers": [{"name": "main", "ports": [{"name": "http", "containerPort": 1}]}],
        "volumes": [{"name": "config", "projected": {"sources": [{"secret": {"name": secret}}]}}],
    }
    status = {"phase": "Running", "containerStatuses": [{"name": "main", "state": {"running": {}}}]}
    return from_manifest(Pod, {"metadata": {"name": component, "labels": labels}, "spec": spec, "status": status})


class Change:
    """A settled cluster with a chunkserver on n0 and a volume host on n1, whose reports the test controls."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        world.settle()
        self.world = world
        self.reports: dict[str, CredentialReport] = {}
        self._pods = [
            running_pod("chunkserver", "n0", "demo-chunkserver-tls"),
            running_pod("volumehost", "n1", "demo-client-tls"),
            running_pod("etcd", "n2", "demo-etcd-tls"),
        ]
        self._observe = world.observed
        monkeypatch.setattr(world, "observed", self._observe_with_reports)
        self.report(ENCRYPT)

    def _observe_with_reports(self) -> ObservedCluster:
        observed = self._observe()
        if not tls_mode.is_pending(self.world.settings, observed):
            return observed
        return replace(observed, credentials=CredentialsView(self._pods, self.reports))

    def request(self, mode: str) -> None:
        self.world.resource["spec"]["tls"] = {"mode": mode}

    def report(self, mode: str) -> None:
        self.reports = {name: CredentialReport(tls_mode=mode) for name in ("chunkserver", "volumehost")}

    def reconcile(self, times: int = 2) -> str:
        """Return the condition as text, or "" if there is none."""
        for _ in range(times):
            self.world.step()
        found = [each for each in self.world.status().conditions if each.type == tls_mode.CONDITION]
        return "".join(f"{each.status} {each.reason}: {each.message}" for each in found)

    def go_clear_and_request_encryption(self) -> None:
        self.request(CLEAR)
        self.report(CLEAR)
        assert self.reconcile().startswith("True AuthenticatedOnly")
        self.request(ENCRYPT)


@pytest.fixture
def change(world: World, monkeypatch: pytest.MonkeyPatch) -> Change:
    return Change(world, monkeypatch)


def test_cluster_that_has_always_been_encrypted_has_no_condition(change: Change) -> None:
    assert change.reconcile() == ""


def test_change_updates_one_config_map_and_restarts_nothing(change: Change) -> None:
    change.request(CLEAR)
    (action,) = change.world.step().actions
    assert isinstance(action, Apply)
    assert (action.manifest["metadata"]["name"], action.manifest["data"][FILE_NAME]) == ("demo-client", CLEAR)
    assert not change.world.step().actions
    assert change.world.status().health == "Healthy"


def test_every_pod_with_a_certificate_finds_the_mode_next_to_its_trust_bundle() -> None:
    world = World({**DIRECTORIES, "metaserver": {}, "dashboard": {"enabled": True}})
    world.settle()
    path = str(PurePath(TLS["ca"]).with_name(FILE_NAME).relative_to("/etc/curve"))
    expected = {"configMap": {"name": "demo-client", "items": [{"key": FILE_NAME, "path": path}], "optional": True}}
    has_mode: dict[str, Any] = {}
    for (kind, _name), item in world.objects.items():
        if kind in ("StatefulSet", "Deployment"):
            volumes = item["spec"]["template"]["spec"]["volumes"]
            sources = [each for volume in volumes for each in volume.get("projected", {}).get("sources", ())]
            has_mode[item["metadata"]["labels"][names.LABEL_COMPONENT]] = expected in sources
    assert {"chunkserver", "metaserver", "mds"} <= has_mode.keys()
    assert [component for component, found in has_mode.items() if not found] == ["etcd"]


def test_condition_names_the_pods_that_still_use_the_old_mode(change: Change) -> None:
    change.request(CLEAR)
    change.reports["chunkserver"] = CredentialReport(tls_mode=CLEAR)
    assert change.reconcile() == "False Changing: waiting for the pods volumehost to use the TLS mode AuthenticateOnly"
    change.report(CLEAR)
    assert change.reconcile().startswith("True AuthenticatedOnly")


@pytest.mark.parametrize(
    "report", [None, CredentialReport(), CredentialReport(tls_mode=ENCRYPT, cleartext_connections=1)]
)
def test_encryption_is_reported_only_when_no_server_can_have_a_cleartext_connection(
    change: Change, report: CredentialReport | None
) -> None:
    change.go_clear_and_request_encryption()
    change.report(ENCRYPT)
    del change.reports["chunkserver"]
    if report is not None:
        change.reports["chunkserver"] = report
    assert change.reconcile().startswith("False Changing: waiting for the pods chunkserver ")
    change.report(ENCRYPT)
    assert change.reconcile().startswith("True Encrypted")
    change.reports.clear()
    assert change.reconcile().startswith("True Encrypted")


def test_return_to_encryption_waits_for_servers_but_not_for_clients_on_failed_nodes(change: Change) -> None:
    change.go_clear_and_request_encryption()
    change.world.nodes = [replace(node, ready=False) for node in change.world.nodes]
    assert change.reconcile().startswith("False Changing: waiting for the pods chunkserver ")


def test_change_is_followed_after_the_status_update_was_lost(change: Change) -> None:
    change.go_clear_and_request_encryption()
    change.world.carry_out(change.world.plan())
    assert change.reconcile(1).startswith("False Changing")


def test_change_is_followed_after_a_pause(change: Change) -> None:
    change.go_clear_and_request_encryption()
    change.reconcile()
    change.world.resource["metadata"]["annotations"] = {names.ANNOTATION_PAUSE: "true"}
    change.reconcile()
    assert change.world.settings.paused
    change.world.resource["metadata"]["annotations"] = {}
    assert change.reconcile().startswith("False Changing")
