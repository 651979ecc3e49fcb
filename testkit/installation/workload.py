"""Build and manage the PVCs and pods that use Curve in end-to-end tests."""

import time
from typing import Any

from testkit.installation.install import STORAGE_CLASS
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.command import CommandFailed
from testkit.testcluster.images import catalog

DEFAULT = "default"


def claim(
    name: str,
    size: str = "1Gi",
    *,
    mode: str = "ReadWriteOnce",
    block: bool = False,
    storage_class: str = STORAGE_CLASS,
    snapshot: str = "",
) -> dict[str, Any]:
    source = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": snapshot}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": DEFAULT},
        "spec": {
            "accessModes": [mode],
            "storageClassName": storage_class,
            "volumeMode": "Block" if block else "Filesystem",
            "resources": {"requests": {"storage": size}},
            **({"dataSource": source} if snapshot else {}),
        },
    }


def volume_snapshot(name: str, volume_claim: str, **spec: str) -> dict[str, Any]:
    return {
        "apiVersion": "snapshot.storage.k8s.io/v1",
        "kind": "VolumeSnapshot",
        "metadata": {"name": name, "namespace": DEFAULT},
        "spec": {"source": {"persistentVolumeClaimName": volume_claim}, **spec},
    }


def late_binding_class(name: str, parameters: dict[str, str] | None = None, **fields: Any) -> dict[str, Any]:
    """Return a StorageClass with WaitForFirstConsumer binding whose deleted volumes skip the trash."""
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
        "provisioner": "block.csi.curve.io",
        "volumeBindingMode": "WaitForFirstConsumer",
        "parameters": {"onDelete": "purge", **(parameters or {})},
        **fields,
    }


def pod(
    name: str, volume_claim: str, script: str, *, node: str = "", block: bool = False, restart: str = "Never"
) -> dict[str, Any]:
    """Return a pod that runs `script` with the PVC mounted at /data, or attached as /dev/data if `block` is set."""
    container: dict[str, Any] = {
        "name": "main",
        "image": catalog.references()["curve-workload"],
        "imagePullPolicy": "IfNotPresent",
        "command": ["/bin/sh", "-ec", script],
    }
    if block:
        container["volumeDevices"] = [{"name": "data", "devicePath": "/dev/data"}]
    else:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    spec: dict[str, Any] = {
        "restartPolicy": restart,
        "terminationGracePeriodSeconds": 2,
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": volume_claim}}],
    }
    if node:
        spec["nodeSelector"] = {"kubernetes.io/hostname": node}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": DEFAULT}, "spec": spec}


def stateful_set(name: str, *claims: dict[str, Any]) -> dict[str, Any]:
    """Return a StatefulSet with one idle pod, which mounts a PVC like each of `claims` at /NAME."""
    names = [each["metadata"]["name"] for each in claims]
    labels = {"app": name}
    spec = pod(name, "", "exec sleep infinity", restart="Always")["spec"] | {"volumes": []}
    spec["containers"][0]["volumeMounts"] = [{"name": each, "mountPath": f"/{each}"} for each in names]
    templates = [{"metadata": {"name": each["metadata"]["name"]}, "spec": each["spec"]} for each in claims]
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": name, "namespace": DEFAULT},
        "spec": {
            "serviceName": name,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec},
            "volumeClaimTemplates": templates,
        },
    }


def sync_pods(box: KubeCluster, *selection: str) -> None:
    """Make the kubelets apply changed Secrets and volume sizes to some pods now, instead of within 90 seconds."""
    box.kubectl("annotate", "--overwrite", "pods", *selection, f"example.com/synced={time.time()}")


class Workload:
    """Inspects and deletes test pods and PVCs in the default namespace."""

    def __init__(self, box: KubeCluster) -> None:
        self._box = box

    def phase(self, name: str) -> str:
        return str(self._box.get("pod", name, "-n", DEFAULT)["status"].get("phase", ""))

    def bound(self, name: str) -> bool:
        return bool(self._box.get("pvc", name, "-n", DEFAULT)["status"].get("phase") == "Bound")

    def ready(self, name: str) -> bool:
        conditions = self._box.get("pod", name, "-n", DEFAULT)["status"].get("conditions", [])
        return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)

    def finish(self, name: str, timeout: float = 180.0) -> str:
        """Wait for a pod to finish and return its log, or raise AssertionError with the log if it failed."""
        self._box.wait(f"pod {name} done", lambda: self.phase(name) in ("Succeeded", "Failed"), timeout)
        text = self.logs(name)
        if self.phase(name) != "Succeeded":
            raise AssertionError(f"pod {name} failed: {text[-2000:]}")
        return text

    def logs(self, name: str) -> str:
        try:
            return self._box.kubectl("logs", name, "-n", DEFAULT)
        except CommandFailed as error:
            return error.output

    def run(self, name: str, *command: str, timeout: float = 120.0) -> str:
        return self._box.kubectl("exec", name, "-n", DEFAULT, "--", *command, timeout=timeout)

    def remove_all(self) -> None:
        """Delete all workloads and PVCs, and wait until their PersistentVolumes are gone."""
        self.delete("deployment,statefulset,pod,pvc", "--all")

        def left() -> bool:
            return any(item["spec"]["claimRef"]["namespace"] == DEFAULT for item in self._box.get("pv")["items"])

        self._box.wait("volumes gone", lambda: not left(), 180)

    def delete(self, *names: str, force: bool = False) -> None:
        flags = ["--force", "--grace-period=0"] if force else []
        self._box.kubectl("delete", "-n", DEFAULT, "--ignore-not-found", "--timeout=120s", *flags, *names, timeout=150)
