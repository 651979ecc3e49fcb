"""The users of the cluster: two StatefulSets, each with a volume of its own and the shared claims."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from e2e.lifecycle import write_log
from e2e.smoke.install import STORAGE_CLASS, XFS_CLASS
from e2e.smoke.workload import DEFAULT, Workload, claim, pod
from e2e.testcluster.cluster import Box

VOLUMES = {"year-a": STORAGE_CLASS, "year-b": XFS_CLASS}
LABELS = {"app": "year"}
NOTES = "year"
"""Below /var/lib/curve of each node."""


class Loads:
    """shared: kind of load → its StorageClass."""

    def __init__(self, box: Box, shared: Mapping[str, str]) -> None:
        self._box = box
        self._shared = dict(shared)
        self.kinds = ("block", *shared)

    def start(self) -> None:
        """Returns when all write."""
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
        """Name → node."""
        items = self._box.get("pods", "-n", DEFAULT, "-l", "app=year")["items"]
        return {item["metadata"]["name"]: item["spec"].get("nodeName", "") for item in items}

    def notes(self) -> dict[tuple[str, str], list[write_log.Note]]:
        """(writer, kind) → all it has noted."""
        folders = [node.data / "curve" / NOTES for node in self._box.nodes()]
        return {
            (name, kind): write_log.parse(
                file.read_text() for folder in folders for file in folder.glob(f"{name}.{kind}")
            )
            for name in VOLUMES
            for kind in self.kinds
        }

    def await_writing(self, patience: float = 300.0) -> None:
        """Until each has had a write acknowledged that began after this call, so that every stall before it is noted.
        Raises AssertionError when something was lost."""
        since = time.time()

        def writing() -> bool:
            notes = self.notes()
            lost = [f"{name}, {kind}: {each}" for (name, kind), own in notes.items() for each in write_log.losses(own)]
            if lost:
                raise AssertionError(f"the data differ from what was acknowledged, or I/O has failed: {lost[:5]}")
            newest = [own[-1] if own else None for own in notes.values()]
            return all(note and note.word == "acknowledged" and note.at - note.seconds > since for note in newest)

        self._box.wait("every load writes", writing, patience, every=1)

    def read_all_again(self) -> None:
        """By new pods, which have nothing in a cache of their own."""
        Workload(self._box).delete(*(f"pod/{name}" for name in self.pods()))
        self.await_writing()

    def _stateful_set(self, name: str, other: str) -> dict[str, Any]:
        spec = pod(name, name, "", restart="Always")["spec"]
        (container,) = spec["containers"]
        program = Path(__file__).with_name("writer.py").read_text()
        container["command"] = ["python3", "-c", program, name, other, "block=/data"]
        # Without a request the kernel gives a pod next to nothing of a busy processor, and that would count as a stall.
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
