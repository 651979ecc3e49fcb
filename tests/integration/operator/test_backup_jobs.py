"""Test the CronJobs for `spec.etcd.backup` against a real API server and its controllers."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.client import connect
from tests.support.control_plane import ControlPlane, resource

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(300),
    pytest.mark.slow,
]
S3 = {"bucket": "b", "endpoint": "https://s3.example.com", "secretRef": {"name": "keys"}}


async def test_backup_cronjobs_are_created_updated_and_deleted(
    kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*arguments: str, text: str | None = None) -> str:
        done = kubernetes.kubectl(*arguments, text=text)
        assert not done.returncode and "PodSecurity" not in done.stderr, done.stderr
        return done.stdout

    def change(backup: Any) -> Any:
        patch = json.dumps({"spec": {"etcd": {"backup": backup}}})
        return kubernetes.kubectl("patch", "curvecluster", "saved", "--type=merge", f"--patch={patch}")

    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    spec = {"storage": {"nodes": [{"name": "n0"}, {"name": "n1"}, {"name": "n2"}], "directories": [{"path": "/saved"}]}}
    kubernetes.apply(resource("saved", {**spec, "etcd": {"backup": {"volumeClaim": "safe"}}}))
    run("create", "namespace", "restricted")
    run("label", "namespace", "restricted", "pod-security.kubernetes.io/warn=restricted")
    async with connect() as kube, asyncio.timeout(120):
        operator = ClusterReconciler(kube, "curve:test", "test", lambda: True)

        async def jobs() -> dict[str, Any]:
            for _ in range(2):
                await operator.reconcile("default", "saved")
            return {each["metadata"]["name"]: each for each in await kube.list("batch/v1", "CronJob", "default")}

        try:
            made = await jobs()
            assert sorted(made) == ["saved-backup", "saved-restore"] and await jobs() == made
            assert "safe does not exist" in run("get", "curvecluster", "saved", "-o", "json")
            elsewhere = {**made["saved-backup"], "metadata": {"name": "copy", "namespace": "restricted"}}
            run("create", "--dry-run=server", "-f", "-", text=json.dumps(elsewhere))

            assert "exactly one destination" in change({"s3": S3}).stderr and change({"schedule": "often"}).returncode
            assert not change({"s3": S3, "volumeClaim": None}).returncode
            pod = (await jobs())["saved-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
            assert "s3://b/" in pod["containers"][0]["command"] and "safe" not in json.dumps(pod)

            assert not change(None).returncode
            assert not await jobs()
        finally:
            await operator.close()
            kubernetes.kubectl("delete", "statefulsets", "--selector=app.kubernetes.io/instance=saved", "--wait=false")
