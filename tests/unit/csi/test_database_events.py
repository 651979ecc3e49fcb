"""Tests for the events about databases that two nodes try to open."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from curve_csi.recovery.database_events import DatabaseEvents
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolume
from curve_storage.proto import filesystems_pb2 as pb

DRIVER = "fs.csi.curve.io"
HANDLES = {
    "app": "1.c/shared/pvc-1",
    "whole-file-system": "/shared",
    "similar-name": "1.c/shared/pvc",
    "other-file-system": "1.c/other/pvc-1",
    "other-cluster": "1.d/shared/pvc-1",
    "malformed": "nonsense",
}


def bound_volume(claim: str, handle: str) -> PersistentVolume:
    manifest = {
        "metadata": {"name": f"pv-{claim}"},
        "spec": {
            "csi": {"driver": DRIVER, "volumeHandle": handle},
            "claimRef": {"namespace": "shop", "name": claim, "uid": claim},
        },
        "status": {"phase": "Bound"},
    }
    return from_manifest(PersistentVolume, manifest)


async def test_event_on_the_claim_names_the_file_and_both_nodes() -> None:
    refused = pb.RefusedDatabase(
        holder_id=0x2A, path="/pvc-1/data/app.db-shm", filesystem="shared", node="n2", holder_node="n1"
    )
    filesystems = AsyncMock()
    filesystems.ListRefusedDatabases.return_value = pb.RefusedDatabases(databases=[refused], cluster_id="c")
    cluster: Any = SimpleNamespace(mds=SimpleNamespace(filesystems=filesystems))
    objects = AsyncMock()
    objects.persistent_volumes.return_value = [bound_volume(*each) for each in HANDLES.items()]

    await DatabaseEvents(cluster, objects, DRIVER).reconcile()

    messages = {call.args[0].name: call.args[2] for call in objects.record_event.call_args_list}
    assert messages.keys() == {"app", "whole-file-system"}
    assert messages["app"].startswith(
        "Node n2 cannot open the database with the lock file data/app.db-shm, because node n1 has it open."
    )
    assert "curve fs release shared 000000000000002a" in messages["app"]
