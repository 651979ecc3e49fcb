"""Test `kubectl curve restore` against an API server. The test plays the part of the provisioner."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from curve_kube.objects.meta import SELECTED_NODE
from curve_kubectl import restore, restore_steps
from curve_storage.errors import Unavailable
from testkit.installation.workload import claim
from tests.support.chart_objects import rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.json_kubectl import JsonKubectl
from tests.unit.operator.test_restore_claims import answering, backup

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(900)]


def test_interrupted_restore_continues_and_leaves_only_the_claims(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(program("kubectl").parent), prepend=":")
    rows = [backup("shop/db", 1), backup("shop/taken", 1), backup("shop/files", 1, filesystem="shared")]
    with ControlPlane(tmp_path) as plane:
        user = JsonKubectl([f"--kubeconfig={plane.kubeconfig}"], "copy")

        def run(*names: str, dry_run: bool = False, replace: bool = False) -> dict[str, str]:
            request = restore.Request("shop", to="copy", names=names, classes={"fast": "late"}, replace=replace)
            done = restore.run(user, answering(rows), {"block": False}, request, 0, dry_run=dry_run)
            return {each.source.name: each.result for each in done}

        late = {"provisioner": "block", "volumeBindingMode": "WaitForFirstConsumer"}
        node = {"metadata": {"name": "one", "labels": {"topology.block/reachable": "true"}}}
        ready = {"status": {"conditions": [{"type": "Ready", "status": "True"}]}}
        plane.apply(
            *(
                each
                for each in rendered("curve", "curve")
                if each["metadata"]["name"].endswith(".snapshot.storage.k8s.io")
            ),
            {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "late"}, **late},
            {"apiVersion": "v1", "kind": "Node", **node},
        )
        user.run("patch", "node", "one", "--subresource=status", "--patch", json.dumps(ready))
        user.run("wait", "crd", "--all", "--for=condition=Established")
        assert run("db", dry_run=True) == {"db": "planned"} and "copy" not in user.run("get", "namespaces")

        assert run("db") == {"db": "pending"}
        assert user.objects("pvc", "db")[0]["metadata"]["annotations"][SELECTED_NODE] == "one"
        assert len(user.objects("volumesnapshots,volumesnapshotcontents")) == 2

        taken = claim("taken")
        taken["metadata"]["namespace"] = "copy"
        plane.apply(taken)
        user.run("patch", "pvc", "db", "--subresource=status", "--patch", '{"status": {"phase": "Bound"}}')
        # The class belongs to the block driver, so it cannot restore the shared PVC.
        assert run() == {"db": "restored", "files": "failed", "taken": "exists"}
        assert not user.objects("volumesnapshots,volumesnapshotcontents")

        # A replacement is interrupted after the deletion of the PVC. No controller removes its finalizer.
        user.run("patch", "pvc", "db", "--patch", '{"metadata": {"finalizers": null}}')
        user.run("delete", "pvc", "db")
        live = claim("db", "7Gi", storage_class="late")
        live["metadata"] |= {"namespace": "copy", "annotations": {"team": "shop"}}
        live["spec"]["volumeMode"] = "Block"
        plane.apply(live)
        user.run("patch", "pvc", "db", "--patch", '{"metadata": {"finalizers": null}}')
        with monkeypatch.context() as patch:
            patch.setattr(restore_steps, "create_claim", Mock(side_effect=Unavailable("the connection was lost")))
            assert run("db", replace=True) == {"db": "failed"} and user.find("pvc", "db") is None
        assert run("db", replace=True) == {"db": "pending"}
        (new,) = user.objects("pvc", "db")
        assert (new["metadata"]["annotations"]["team"], new["spec"]["resources"]) == ("shop", live["spec"]["resources"])
        assert not user.objects("leases")
