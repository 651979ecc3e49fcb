"""Test on a real API server that two releases of the CSI drivers never share a host directory."""

import subprocess
from pathlib import Path

import pytest

from tests.support.chart_objects import CHART, only
from tests.support.control_plane import ControlPlane, program

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300), pytest.mark.slow]

IMPOSTOR = """
apiVersion: v1
kind: Namespace
metadata: {name: driver-tenant}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: curve-volumehost, namespace: driver-tenant}
spec:
  selector: {matchLabels: {app: impostor}}
  template:
    metadata: {labels: {app: impostor}}
    spec:
      containers: [{name: idle, image: idle}]
      volumes: [{name: data, hostPath: {path: /srv/curve}}]
"""


def test_csi_release_keeps_its_data_directory_and_others_cannot_use_it(
    kubernetes: ControlPlane, tmp_path: Path
) -> None:
    helm = [program("helm"), f"--kubeconfig={kubernetes.kubeconfig}"]

    def install(namespace: str, *settings: str) -> str:
        """Returns the error, or an empty string."""
        command = [*helm, "upgrade", "--install", "curve", CHART, "-n", namespace, "--create-namespace"]
        command += ["--skip-crds", only("csi"), "--set=image.registry=registry.example.com"]
        command += [f"--set=csi.{each}" for each in (f"driverName=block.{namespace}.example", *settings)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        return done.stderr if done.returncode else ""

    def directory(namespace: str) -> str:
        path = '--output=jsonpath={.spec.template.spec.volumes[?(@.name=="data")].hostPath.path}'
        return kubernetes.kubectl("get", "daemonset", "curve-volumehost", f"--namespace={namespace}", path).stdout

    try:
        # A tenant's DaemonSet is not a release.
        impostor = tmp_path / "impostor.yaml"
        impostor.write_text(IMPOSTOR)
        assert kubernetes.kubectl("apply", f"--filename={impostor}").returncode == 0
        assert install("driver-a", "dataDir=/srv/curve") == ""
        assert "is used by the release in the namespace driver-a" in install("driver-b", "dataDir=/srv//curve")
        assert install("driver-b") == ""
        assert directory("driver-b") == "/var/lib/curve-block.driver-b.example"
        assert install("driver-a") == ""
        assert directory("driver-a") == "/srv/curve"
        assert install("driver-a", "dataDir=/srv//curve") == ""
        refusal = install("driver-a", "dataDir=/srv/moved")
        assert "csi.dataDir cannot change from /srv/curve" in refusal
        assert kubernetes.kubectl(*refusal.rpartition("kubectl ")[2].splitlines()[0].split()).returncode == 0
        assert install("driver-a", "dataDir=/srv/moved") == ""
        assert directory("driver-a") == "/srv/moved"
    finally:
        for namespace in ("driver-a", "driver-b"):
            command = [*helm, "uninstall", "--ignore-not-found", "curve", "-n", namespace]
            subprocess.run(command, check=True, capture_output=True)
