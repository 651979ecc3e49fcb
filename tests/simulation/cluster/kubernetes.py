"""The parts of Kubernetes that connect the operator's snapshot schedules with the CSI driver of a simulated cluster.

The operator and the driver are the real ones. This module models the API server, the snapshot controller and the
*sidecar* (the external-snapshotter), which repeats each call to the driver until it has succeeded.
"""

import asyncio
import time
import uuid
from datetime import UTC, datetime
from typing import Any

from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots.backups import BlockBackups
from curve_csi.block.snapshots.local import LocalSnapshots
from curve_csi.proto import csi_pb2 as csi
from curve_csi.snapshots.catalog import SnapshotCalls
from curve_csi.snapshots.parameters import CONTENT_NAME
from curve_csi.spec.validation import RESERVED_PREFIX
from curve_kube.client import KubeClient
from curve_kube.connection import Request
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_operator.controllers.snapshot_schedule import reconcile, sweeps
from curve_operator.controllers.snapshot_schedule.kube_objects import ANNOTATION_DELETE_EXPIRED
from curve_operator.controllers.snapshot_schedule.retention import timestamp
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import CurveError
from tests.support.fake_api_server import FakeApiServer

NAMESPACE = "shop"
LOCAL_CLASS = "curve-snapshot"
BACKUP_CLASS = "curve-backup"
_MAX_RETRY_SECONDS = 300.0


def _format(seconds: float) -> str:
    return timestamp(datetime.fromtimestamp(seconds, UTC))


def _merge(target: Manifest, patch: Manifest) -> None:
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            _merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


class Kubernetes(FakeApiServer):
    """One namespace with the chart's VolumeSnapshotClasses. Use it only in the process of `backend`.

    Attributes:
        calls: The number of calls to the driver that are in progress, or that will be made without any pause.
    """

    def __init__(self, backend: BlockBackend) -> None:
        super().__init__()
        self.client = KubeClient(self)
        self.calls = 0
        self._driver_name = backend.driver
        self._driver = SnapshotCalls(LocalSnapshots(backend), BlockBackups(backend))
        self._sidecar = TaskSet()
        self._deleted: dict[str, asyncio.Event] = {}
        """Is set when the data of a VolumeSnapshotContent is to be deleted, by its name."""
        for kind in (CurveSnapshotSchedule, PersistentVolume, PersistentVolumeClaim, VolumeSnapshot):
            self.add(kind)
        self.create(Namespace, {"metadata": {"name": NAMESPACE}})
        for name, kind, policy in ((LOCAL_CLASS, "local", "Delete"), (BACKUP_CLASS, "backup", "Retain")):
            metadata = {"name": name, "annotations": {ANNOTATION_DELETE_EXPIRED: str(kind == "backup").lower()}}
            fields = {"driver": backend.driver, "deletionPolicy": policy, "parameters": {"type": kind}}
            self.create(VolumeSnapshotClass, {"metadata": metadata, **fields})

    def list_all(self, kind: type[KubeObject]) -> list[Manifest]:
        return self.collections.setdefault(kind.resource.plural, [])

    def find(self, kind: type[KubeObject], name: str) -> Manifest:
        return next(each for each in self.list_all(kind) if each["metadata"]["name"] == name)

    def create(self, kind: type[KubeObject], manifest: Manifest) -> Manifest:
        manifest["metadata"] |= {"uid": str(uuid.uuid4()), "creationTimestamp": _format(time.time()), "generation": 1}
        if kind.resource.is_namespaced:
            manifest["metadata"]["namespace"] = NAMESPACE
        self.add(kind, manifest)
        return manifest

    def bind_claim(self, name: str, handle: str, labels: dict[str, str]) -> None:
        """Create a PVC and a PersistentVolume of the same name for a volume that exists."""
        source = {"csi": {"driver": self._driver_name, "volumeHandle": handle}}
        self.create(PersistentVolume, {"metadata": {"name": name}, "spec": source, "status": {"phase": "Bound"}})
        claim = {"metadata": {"name": name, "labels": labels}, "spec": {"volumeName": name}}
        self.create(PersistentVolumeClaim, {**claim, "status": {"phase": "Bound"}})

    def delete_claim(self, name: str) -> None:
        for kind in (PersistentVolumeClaim, PersistentVolume):
            self.list_all(kind).remove(self.find(kind, name))

    async def run_schedules(self) -> None:
        await reconcile.reconcile_all(self.client, datetime.fromtimestamp(time.time(), UTC))

    async def sweep(self) -> None:
        await sweeps.sweep(self.client, datetime.fromtimestamp(time.time(), UTC))

    # ---- The API server

    def answer(self, request: Request) -> tuple[int, Any]:
        self.requests.clear()
        if request.method == "POST":
            assert request.body is not None and request.body["kind"] == "VolumeSnapshot"
            self._start_snapshot(self.create(VolumeSnapshot, request.body))
            return 201, request.body
        path = request.path.removesuffix("/status")
        status, found = super().answer(Request("GET", path, query=request.query))
        if status == 200 and request.method == "PATCH":
            _merge(found, request.body or {})
        elif status == 200 and request.method == "DELETE":
            self._delete(found)
        elif selector := request.query.get("labelSelector"):
            wanted = {tuple(term.split("=")) for term in selector.split(",")}
            found["items"] = [each for each in found["items"] if wanted <= each["metadata"].get("labels", {}).items()]
        return status, found

    # ---- The snapshot controller and the sidecar

    def _start_snapshot(self, snapshot: Manifest) -> None:
        metadata = snapshot["metadata"]
        class_name = snapshot["spec"]["volumeSnapshotClassName"]
        volume = self.find(PersistentVolume, snapshot["spec"]["source"]["persistentVolumeClaimName"])
        spec = {
            "deletionPolicy": self.find(VolumeSnapshotClass, class_name)["deletionPolicy"],
            "driver": self._driver_name,
            "source": {"volumeHandle": volume["spec"]["csi"]["volumeHandle"]},
            "volumeSnapshotClassName": class_name,
            "volumeSnapshotRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
        }
        name = f"snapcontent-{metadata['uid']}"
        content = self.create(VolumeSnapshotContent, {"metadata": {"name": name}, "spec": spec, "status": {}})
        snapshot["status"] = {}
        self._deleted[name] = asyncio.Event()
        self.calls += 1
        self._sidecar.spawn(self._serve(snapshot, content))

    def _delete(self, item: Manifest) -> None:
        content = item
        if item.get("kind") == "VolumeSnapshot":
            self.list_all(VolumeSnapshot).remove(item)
            content = self.find(VolumeSnapshotContent, f"snapcontent-{item['metadata']['uid']}")
        if content["spec"]["deletionPolicy"] == "Delete":
            content["metadata"]["deletionTimestamp"] = _format(time.time())
            self._deleted[content["metadata"]["name"]].set()

    async def _serve(self, snapshot: Manifest, content: Manifest) -> None:
        """Create the data of a VolumeSnapshotContent, and delete it in the end."""
        deleted = self._deleted[content["metadata"]["name"]]
        pause = 1.0
        while content in self.list_all(VolumeSnapshotContent):
            try:
                await (self._delete_data(content) if deleted.is_set() else self._create_data(snapshot, content))
            except CurveError as error:
                snapshot["status"]["error"] = {"message": str(error)}
            self.calls -= 1
            if content["status"].get("readyToUse") and not deleted.is_set():
                await deleted.wait()
                pause = 1.0
            else:
                await asyncio.sleep(pause)
                pause = min(2 * pause, _MAX_RETRY_SECONDS)
            self.calls += 1
        self.calls -= 1

    async def _create_data(self, snapshot: Manifest, content: Manifest) -> None:
        spec = content["spec"]
        parameters = {
            **self.find(VolumeSnapshotClass, spec["volumeSnapshotClassName"])["parameters"],
            f"{RESERVED_PREFIX}volumesnapshot/name": snapshot["metadata"]["name"],
            f"{RESERVED_PREFIX}volumesnapshot/namespace": NAMESPACE,
            CONTENT_NAME: content["metadata"]["name"],
        }
        request = csi.CreateSnapshotRequest(
            name=f"snapshot-{snapshot['metadata']['uid']}",
            source_volume_id=spec["source"]["volumeHandle"],
            parameters=parameters,
        )
        result = (await self._driver.CreateSnapshot(request, None)).snapshot
        content["status"] |= {"snapshotHandle": result.snapshot_id, "readyToUse": result.ready_to_use}
        snapshot["status"] |= {"creationTime": _format(result.creation_time.seconds), "readyToUse": result.ready_to_use}
        if result.ready_to_use:
            snapshot["status"].pop("error", None)

    async def _delete_data(self, content: Manifest) -> None:
        if handle := content["status"].get("snapshotHandle"):
            await self._driver.DeleteSnapshot(csi.DeleteSnapshotRequest(snapshot_id=handle), None)
        self.list_all(VolumeSnapshotContent).remove(content)
        del self._deleted[content["metadata"]["name"]]
