"""The workloads of the lifecycle test: two StatefulSets, each with its own block volume and the shared PVCs."""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from e2e.lifecycle import write_log
from testkit.installation.install import STORAGE_CLASS, XFS_CLASS
from testkit.installation.workload import DEFAULT, Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster

VOLUMES = {"year-a": STORAGE_CLASS, "year-b": XFS_CLASS}
LABELS = {"app": "year"}
NOTES = "year"
"""The directory for the write logs, below /var/lib/curve on each node."""


class Loads:
    """Manages the writer pods. `shared` maps each kind of shared workload to its StorageClass."""

    def __init__(self, box: KubeCluster, shared: Mapping[str, str]) -> None:
        self._box = box
        self._shared = dict(shared)
        self.kinds = ("block", *shared)

    def start(self) -> None:
        """Create the PVCs and StatefulSets, and wait until all pods are writing."""
        self._box.apply(
            *(claim(name, storage_class=storage_class) for name, storage_class in VOLUMES.items()),
            *(claim(f"year-{kind}", mode="ReadWriteMany", storage_class=name) for kind, name in self._shared.items()),
            *(self._stateful_set(name, other) for name, other in zip(VOLUMES, reversed(VOLUMES), strict=True)),
        )
        self.await_writing()

    def remove(self) -> None:
        work = Workload(self._box)
        work.delete(*(f"statefulset/{name}" for name in VOLUMES))
        work.delete(*(f"pvc/{name}" for name in VOLUMES), *(f"pvc/year-{kind}" for kind in self._shared))
        for node in self._box.nodes():
            for file in (node.data / "curve" / NOTES).glob("*"):
                file.unlink()

    def pods(self) -> dict[str, str]:
        """Return the node of each writer pod, by pod name."""
        items = self._box.get("pods", "-n", DEFAULT, "-l", "app=year")["items"]
        return {item["metadata"]["name"]: item["spec"].get("nodeName", "") for item in items}

    def notes(self) -> dict[tuple[str, str], list[write_log.LogEntry]]:
        """Return the log entries from all nodes, by (writer, kind of workload)."""
        directories = [node.data / "curve" / NOTES for node in self._box.nodes()]
        return {
            (name, kind): write_log.parse(
                file.read_text() for directory in directories for file in directory.glob(f"{name}.{kind}")
            )
            for name in VOLUMES
            for kind in self.kinds
        }

    def await_writing(self, timeout: float = 300.0) -> None:
        """Wait until every writer has completed a write that started after this call.

        All earlier stalls are then in the logs.

        Raises:
            AssertionError: Data was lost or I/O failed.
        """
        since = time.time()

        def writing() -> bool:
            notes = self.notes()
            lost = [f"{name}, {kind}: {each}" for (name, kind), own in notes.items() for each in write_log.losses(own)]
            if lost:
                raise AssertionError(f"the data differ from what was acknowledged, or I/O has failed: {lost[:5]}")
            newest = [own[-1] if own else None for own in notes.values()]
            return all(note and note.word == "acknowledged" and note.at - note.seconds > since for note in newest)

        self._box.wait("every load writes", writing, timeout, every=1)

    def read_all_again(self) -> None:
        """Restart the writer pods, so that they verify all their data with empty caches."""
        Workload(self._box).delete(*(f"pod/{name}" for name in self.pods()))
        self.await_writing()

    def _stateful_set(self, name: str, other: str) -> dict[str, Any]:
        spec = pod(name, name, "", restart="Always")["spec"]
        (container,) = spec["containers"]
        program = Path(__file__).with_name("writer.py").read_text()
        container["command"] = ["python3", "-c", program, name, other, "block=/data"]
        # Without a CPU request the pod would be starved on a busy host, which would be measured as an I/O stall.
        container["resources"] = {"requests": {"cpu": "100m"}}
        container["volumeMounts"].append({"name": "notes", "mountPath": "/notes"})
        notes = {"path": f"/var/lib/curve/{NOTES}", "type": "DirectoryOrCreate"}
        spec["volumes"].append({"name": "notes", "hostPath": notes})
        for kind in self._shared:
            container["command"].append(f"{kind}=/{kind}")
            container["volumeMounts"].append({"name": kind, "mountPath": f"/{kind}"})
            spec["volumes"].append({"name": kind, "persistentVolumeClaim": {"claimName": f"year-{kind}"}})
        apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": LABELS}}
        preferred = [{"weight": 100, "podAffinityTerm": apart}]
        spec["affinity"] = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}
        spec["terminationGracePeriodSeconds"] = 30
        labels = {**LABELS, "writer": name}
        return {
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"name": name, "namespace": DEFAULT},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
        }
