"""Tests for retiring the legacy certificate shared by all nodes once the CSI driver no longer needs it."""

from __future__ import annotations

import copy
import subprocess
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_operator.kube.secrets import data
from curve_operator.planning.legacy_certificate import ANNOTATION_BY_ROLE, REQUIRE_ROLE
from tests.support.control_plane import program

CHART = Path(__file__).resolve().parents[3] / "charts" / "curve-csi"


@cache
def templates(*settings: str) -> dict[str, Any]:
    command = [program("helm"), "template", CHART, *(f"--set={each}" for each in ("cluster.name=demo", *settings))]
    found = [each for each in yaml.load_all(subprocess.check_output(command), yaml.CSafeLoader) if each]
    return {each["metadata"]["name"]: each["spec"]["template"] for each in found if "template" in each.get("spec", ())}


def pod(workload: str, node: str, *, old: bool = False, ready: bool = True) -> dict[str, Any]:
    made: dict[str, Any] = copy.deepcopy(templates()[workload])
    made["metadata"]["name"], made["spec"]["nodeName"] = f"{workload}-{node}", node
    condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": "2026-01-01T00:00:00Z"}
    made["status"] = {"phase": "Running", "conditions": [condition]}
    if old:
        made["metadata"].get("annotations", {}).pop(ANNOTATION_BY_ROLE, None)
        volumes = [] if workload == "curve-csi-node" else templates()["curve-volumehost"]["spec"]["volumes"]
        made["spec"]["volumes"] = volumes
    return made


def driver(**others: Any) -> list[dict[str, Any]]:
    """Return upgraded driver pods on n0 and n1. `others` overrides pods on n1 by workload name suffix."""
    workloads = ("curve-csi-controller", "curve-csi-node", "curve-volumehost", "curve-keeper")
    second = [others.get(each.rpartition("-")[2], {}) for each in workloads]
    found = [pod(each, "n1", **how) for each, how in zip(workloads, second, strict=True) if how is not None]
    return [*found, *(pod(each, "n0") for each in workloads)]


def state(world: Any) -> tuple[bool, bool]:
    """Reconcile, then return whether nodes can read a key and whether the MDS accepts certificates without a role."""
    for _ in range(3):
        world.step()
        world.run_all()
        world.later(minutes=1)
    (mds,) = world.objects["StatefulSet", "demo-mds"]["spec"]["template"]["spec"]["containers"]
    secret = world.objects["Secret", "demo-client-tls"]
    assert data(secret, "ca.crt") == data(world.objects["Secret", "demo-admin-tls"], "ca.crt")
    return "tls.key" in secret["data"], {"name": REQUIRE_ROLE, "value": "true"} not in mds["env"]


@pytest.fixture
def upgraded(world: Any) -> Any:
    """Provide a cluster as the previous release left it."""
    world.settle()
    world.resource["spec"]["tls"] = {"sharedCertificate": True}
    assert state(world) == (True, True)
    del world.resource["spec"]["tls"], world.objects["Secret", "demo-admin-tls"]
    return world


def test_new_cluster_has_no_legacy_certificate(world: Any) -> None:
    world.settle()
    assert state(world) == (False, False)


def test_legacy_certificate_stays_until_every_node_has_its_own(upgraded: Any) -> None:
    foreign = {"metadata": {"name": "mine"}, "spec": {"volumes": [{"secret": {"secretName": "demo-client-tls"}}]}}
    for pods, named in (
        ([], "clients that the operator cannot see"),
        (driver(volumehost={"old": True}), "pod curve-volumehost-n1."),
        (driver(controller={"old": True}), "pod curve-csi-controller-n1."),
        (driver(node={"ready": False}), "curve-volumehost-n1"),
        (driver(node=None), "pod curve-volumehost-n1."),
        (driver(node={"old": True}, volumehost=None), "pod curve-csi-node-n1."),
        ([*driver(), foreign], "pod mine."),
    ):
        upgraded.other_pods = pods
        assert state(upgraded) == (True, True), named
        assert named in upgraded.status().notes[-1]
    del upgraded.objects["Secret", "demo-client-tls"]
    assert state(upgraded) == (True, True), "deleted, it is made anew"
    upgraded.other_pods = driver()
    assert state(upgraded) == (True, True) and "feature level" in upgraded.status().notes[-1]
    upgraded.mds = replace(upgraded.mds, level=2)
    assert state(upgraded) == (False, False)
    assert not any("grants full access" in note for note in upgraded.status().notes)
    upgraded.other_pods = driver(volumehost={"old": True})
    del upgraded.objects["Secret", "demo-client-tls"]
    assert state(upgraded) == (False, False), "root on a node can make a pod look old"


def test_spec_can_force_removal_of_legacy_certificate(upgraded: Any) -> None:
    upgraded.other_pods = driver(volumehost={"old": True})
    upgraded.resource["spec"]["tls"] = {"sharedCertificate": False}
    assert state(upgraded) == (False, False)


def test_legacy_certificate_is_kept_while_cluster_is_paused(upgraded: Any) -> None:
    upgraded.resource["metadata"]["annotations"] = {"operator.curve.io/pause": "true"}
    upgraded.other_pods = driver()
    assert state(upgraded) == (True, True)


@pytest.mark.parametrize("off", ["drivers.block=false", "drivers.fs=false", "logLevel=info"])
def test_no_daemonset_pod_has_administrator_certificate(off: str) -> None:
    found = templates(off)
    for name, template in found.items():
        assert ("demo-admin-tls" in str(template)) == name.endswith("csi-controller"), name
    (asking,) = (each for each in found["curve-csi-node"]["spec"]["containers"] if "signer" in str(each["args"]))
    (host,) = found["curve-volumehost"]["spec"]["containers"]
    (directory,) = (each["value"] for each in host["env"] if each["name"] == "CURVE_NODE_CERTIFICATE_DIR")
    assert f"--certificate-dir={directory}" in asking["args"]
    for container in (asking, host):
        mounts = {each["mountPath"]: each for each in container["volumeMounts"]}
        assert "/etc/curve" in mounts and not mounts[str(Path(directory).parent)].get("readOnly")
