"""Test how the admission policies and the kubectl plugin act on the status of a CurveReplication.

The API server and its volume binder are real. No CSI controller runs, so the tests write the status.
"""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_csi.replication import resources
from curve_kube import claim_record
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.replication import ClaimStatus, Drill, Request, SiteStatus
from curve_kubectl import replication
from curve_kubectl.client import Kubectl
from curve_storage.errors import DeadlineExceeded, FailedPrecondition
from testkit.installation.helm_values import merged
from testkit.installation.install import NAMESPACE, STORAGE_CLASS
from testkit.installation.workload import claim, late_binding_class
from tests.integration.csi.installation import CONTROLLERS
from tests.integration.csi.test_standby_site import spare
from tests.integration.operator.test_release_lifecycle import until
from tests.support.chart_objects import CHART, rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.helm_release import ClaimRelease

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(600)]

RESERVED = ClaimStatus(name="data", volume="1.here.default.1")
BOUND = RESERVED.model_copy(update={"state": "Bound"})
DRIVER = "block.csi.curve.io"


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with ControlPlane(tmp_path_factory.mktemp("plane"), controllers=CONTROLLERS) as plane:
        plane.apply(*(path.read_text() for path in (CHART / "crds").glob("operator.curve.io_*")))
        assert plane.kubectl("wait", "crd", "--all", "--for=condition=Established").returncode == 0
        plane.apply(*({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": n}} for n in (NAMESPACE, "shop")))
        pools = [{"name": "default"}, {"name": "local", "local": True}]
        values = {"cluster": {"spec": {"storage": {"pools": pools}}}, "deletionProtection": {"enabled": True}}
        wanted = ("curve-replicated-pvc", "curve-csi-controller", "curve-local")
        for each in rendered("curve", NAMESPACE, values, "--kube-version=1.30.0"):
            if each["kind"] == "CurveCluster" or any(name in each["metadata"]["name"] for name in wanted):
                plane.apply(each)
        spec = {"initialRole": "Standby", "claims": {"namespace": "shop"}}
        metadata = {"name": "shop", "namespace": NAMESPACE}
        plane.apply(
            {"apiVersion": "operator.curve.io/v1", "kind": "CurveReplication", "metadata": metadata, "spec": spec}
        )
        until("a resource without a status restricts its namespace", lambda: refuse_binding(plane))
        yield plane


def set_status(plane: ControlPlane, **fields: Any) -> None:
    patch = [
        {"op": "add", "path": "/status", "value": SiteStatus(**fields).model_dump(by_alias=True, exclude_none=True)}
    ]
    options = ("--subresource=status", "--type=json", f"--patch={json.dumps(patch)}")
    done = plane.kubectl("patch", "curvereplication/shop", "-n", NAMESPACE, *options)
    assert done.returncode == 0, done.stderr


def refuse_binding(plane: ControlPlane, namespace: str = "shop", name: str = "data", **source: str) -> bool:
    """Return whether the API server refuses a PersistentVolume that a provisioner has made for a PVC."""
    volume = spare("new", claimRef={"namespace": namespace, "name": name, "uid": f"uid-{name}"})
    volume["spec"]["csi"] |= source
    error = plane.kubectl("create", "--filename=-", "--dry-run=server", text=json.dumps(volume)).stderr
    assert not error or f"cannot bind the PVC {namespace}/{name}" in error
    return bool(error)


def add_claim(plane: ControlPlane, name: str, **spec: Any) -> None:
    plane.apply(merged(claim(name), {"metadata": {"namespace": "shop"}, "spec": spec}))


def get(plane: ControlPlane, name: str) -> Any:
    return json.loads(plane.kubectl("get", name, "-n", "shop", "--output=json").stdout)


def test_claim_that_awaits_data_binds_only_to_that_data(plane: ControlPlane) -> None:
    drill = Drill(namespace="drill", uid="", time="", claims=[RESERVED])
    set_status(plane, role="Standby", claims=[RESERVED], ordinary_claims=["uid-cache"], drills=[drill])
    until("an ordinary PVC may bind", lambda: not refuse_binding(plane, name="cache"))
    assert refuse_binding(plane) and refuse_binding(plane, name="unknown") and refuse_binding(plane, "drill")
    assert not refuse_binding(plane, "other") and not refuse_binding(plane, "drill", "unknown")
    assert not refuse_binding(plane, driver=DRIVER) and not refuse_binding(plane, volumeHandle=RESERVED.volume)

    set_status(plane, role="Primary", claims=[RESERVED, ClaimStatus(name="lost", state="Missing")])
    until("a new PVC may bind", lambda: not refuse_binding(plane, name="unknown"))
    assert refuse_binding(plane) and refuse_binding(plane, name="lost")
    set_status(plane, role="Primary", claims=[BOUND])
    until("a member may be replaced", lambda: not refuse_binding(plane))


def test_binder_leaves_a_spare_volume_to_a_claim_that_needs_no_data(plane: ControlPlane) -> None:
    set_status(plane, role="Standby")
    until("the namespace is restricted", lambda: refuse_binding(plane, name="unknown"))
    plane.apply(spare("spare", storage_class="spares"))
    until("the spare is available", lambda: get(plane, "pv/spare")["status"]["phase"] == "Available")
    add_claim(plane, "waiting", storageClassName="spares")
    add_claim(plane, "ordinary", storageClassName="spares")
    set_status(plane, role="Standby", ordinary_claims=[get(plane, "pvc/ordinary")["metadata"]["uid"]])
    until("the spare is bound", lambda: get(plane, "pvc/ordinary")["status"]["phase"] == "Bound")
    assert get(plane, "pvc/waiting")["status"]["phase"] == "Pending"

    # The binder prefers the volume that the driver has provisioned to a spare that it may not bind.
    reference = {"namespace": "shop", "name": "waiting", "uid": get(plane, "pvc/waiting")["metadata"]["uid"]}
    source = {"driver": DRIVER, "volumeHandle": RESERVED.volume}
    plane.apply(spare("another", storage_class="spares"))
    until("the spare is available", lambda: get(plane, "pv/another")["status"]["phase"] == "Available")
    plane.apply(spare("provisioned", storage_class="spares", claimRef=reference, csi=source))
    until("the PVC gets its data", lambda: get(plane, "pvc/waiting")["spec"].get("volumeName") == "provisioned")


def test_member_is_deleted_at_a_primary_only_after_a_confirmation(plane: ControlPlane) -> None:
    def is_refused() -> bool:
        error = plane.kubectl("delete", "pvc/member", "-n", "shop", "--dry-run=server").stderr
        assert not error or "kubectl annotate pvc member -n shop operator.curve.io/confirm-deletion=member" in error
        return bool(error)

    set_status(plane, role="Primary")
    plane.apply(spare("member", storage_class="members"))
    add_claim(plane, "member", storageClassName="members")
    until("it is bound", lambda: get(plane, "pvc/member")["status"]["phase"] == "Bound")
    for role, state, expected in (
        ("Primary", "Reserved", True),
        ("Primary", "Conflict", False),
        ("Primary", "Bound", True),
        ("Standby", "Bound", False),
        ("Primary", "Bound", True),
    ):
        set_status(plane, role=role, claims=[ClaimStatus(name="member", state=state)])
        until(f"the policy sees {role} and {state}", lambda expected=expected: is_refused() == expected)
    for value, expected in (("true", True), ("member", False)):
        plane.kubectl(
            "annotate", "--overwrite", "pvc/member", "-n", "shop", f"operator.curve.io/confirm-deletion={value}"
        )
        assert is_refused() == expected


def test_promotion_reports_the_claims_that_can_never_be_bound_instead_of_waiting(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", f"{program('kubectl').parent}:{os.environ['PATH']}")
    spec = {"storageClassName": "curve-local", "accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem"}
    spec |= {"resources": {"requests": {"storage": "1Gi"}}}
    manifest = json.dumps({"metadata": {"name": "local", "namespace": "shop"}, "spec": spec})
    entries = [RESERVED.model_copy(update={"name": name, "manifest": manifest}) for name in ("gold", "local")]
    set_status(plane, role="Primary", claims=entries)
    add_claim(plane, "gold", storageClassName=STORAGE_CLASS, volumeAttributesClassName="gold")
    options = [f"--kubeconfig={plane.kubeconfig}"]
    with pytest.raises(FailedPrecondition, match="2 of 2 PVC"):
        replication._Operation(Kubectl(options, NAMESPACE), "shop", 120).bind_claims(Kubectl(options, "shop"), None)
    output = capsys.readouterr().out
    assert "no VolumeAttributesClass 'gold'" in output and "curve-local has local volumes" in output


def test_helm_manages_a_claim_that_a_promotion_has_created(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", f"{program('kubectl').parent}:{os.environ['PATH']}")
    plane.apply(late_binding_class("growing", volumeBindingMode="Immediate", allowVolumeExpansion=True))
    release = ClaimRelease(plane, tmp_path, "shop", db=claim("db", "500Mi", storage_class="growing")["spec"])
    release.install()
    record = claim_record.encode(from_manifest(PersistentVolumeClaim, get(plane, "pvc/db")))
    release.uninstall()
    assert plane.kubectl("wait", "pvc/db", "-n", "shop", "--for=delete").returncode == 0

    set_status(plane, role="Primary", claims=[RESERVED.model_copy(update={"name": "db", "manifest": record})])
    options = [f"--kubeconfig={plane.kubeconfig}"]
    with pytest.raises(DeadlineExceeded):
        replication._Operation(Kubectl(options, NAMESPACE), "shop", 0).bind_claims(Kubectl(options, "shop"), None)
    reference = {"namespace": "shop", "name": "db", "uid": get(plane, "pvc/db")["metadata"]["uid"]}
    source = {"driver": DRIVER, "volumeHandle": RESERVED.volume}
    plane.apply(spare("promoted", storage_class="growing", claimRef=reference, csi=source))
    until("the PVC gets its data", lambda: get(plane, "pvc/db")["status"]["phase"] == "Bound")
    release.assert_manages_its_claims()


def test_plugin_warns_if_the_deletion_policy_is_missing(
    plane: ControlPlane, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", f"{program('kubectl').parent}:{os.environ['PATH']}")
    for namespace, expected in ((NAMESPACE, ""), ("other-release", "Warning: replicated PVCs are not protected")):
        replication._warn_if_unprotected(Kubectl([f"--kubeconfig={plane.kubeconfig}"], namespace))
        assert capsys.readouterr().err.partition(" from deletion")[0] == expected


def test_api_server_records_when_each_request_was_written(plane: ControlPlane) -> None:
    def find_time() -> int:
        done = plane.kubectl("get", "curvereplication/shop", "-n", NAMESPACE, "--show-managed-fields", "--output=json")
        return resources.find_last_change(from_manifest(CurveReplication, json.loads(done.stdout)))

    for request_id in ("1", "2"):
        earlier = find_time()
        until("a new second has begun", lambda earlier=earlier: time.time() > earlier + 1)
        set_status(plane, role="Standby", request=Request(id=request_id, action="Promote", force=True))
        assert earlier < find_time() <= time.time()
