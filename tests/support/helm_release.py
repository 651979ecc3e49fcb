"""A Helm release that consists of PVCs, with the labels that `helm create` gives to every object."""

import json
import subprocess
from pathlib import Path
from typing import Any

from tests.support.control_plane import ControlPlane, program


class ClaimRelease:
    """The release `app` in a namespace. `specs` has the spec of each PVC by its name, and may be changed."""

    def __init__(self, plane: ControlPlane, directory: Path, namespace: str, **specs: dict[str, Any]) -> None:
        self.specs = specs
        self._plane = plane
        self._namespace = namespace
        self._chart = directory / "app"
        (self._chart / "templates").mkdir(parents=True)

    def install(self, version: str = "1.0.0") -> None:
        """Install or upgrade the release, with server-side apply and without forcing anything."""
        labels = {"helm.sh/chart": f"app-{version}", "app.kubernetes.io/managed-by": "Helm"}
        (self._chart / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "app", "version": version}))
        for name, spec in self.specs.items():
            claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": name, "labels": labels}, "spec": spec}
            (self._chart / "templates" / f"{name}.yaml").write_text(json.dumps({"apiVersion": "v1", **claim}))
        self._helm("upgrade", "--install", "app", str(self._chart), "--create-namespace", "--server-side=true")

    def uninstall(self) -> None:
        self._helm("uninstall", "app")

    def assert_manages_its_claims(self, size: str = "2Gi") -> None:
        """Check that the unchanged chart can be installed, and that its next version can expand the bound PVCs."""
        self.install()
        self.specs = {name: spec | {"resources": {"requests": {"storage": size}}} for name, spec in self.specs.items()}
        self.install("1.0.1")
        for name in self.specs:
            found = json.loads(self._plane.kubectl("get", "pvc", name, "-n", self._namespace, "-o", "json").stdout)
            assert found["metadata"]["labels"]["helm.sh/chart"] == "app-1.0.1"
            assert found["spec"]["resources"]["requests"]["storage"] == size

    def _helm(self, *arguments: str) -> None:
        command = [program("helm"), f"--kubeconfig={self._plane.kubeconfig}", f"--namespace={self._namespace}"]
        done = subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=180, check=False)
        assert done.returncode == 0, done.stderr
