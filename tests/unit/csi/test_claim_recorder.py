"""Test which PVCs the controller records in their PersistentVolumes."""

from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_csi.kube import claim_recorder
from curve_kube import claim_record
from curve_kube.objects.core import Namespace
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_storage.errors import Unavailable

SPEC = {"accessModes": ["ReadWriteOnce"], "volumeName": "pv", "resources": {"requests": {"storage": "500Mi"}}}


async def record(labels: dict[str, str], *, driver: str = "curve", bound_to: str = "uid") -> list[Any]:
    """Return the annotations that are written for a bound PVC, although the first request fails."""
    metadata = {"name": "data", "namespace": "shop", "uid": "uid", "labels": labels}
    claim = from_manifest(PersistentVolumeClaim, {"metadata": metadata, "spec": SPEC, "status": {"phase": "Bound"}})
    volume = from_manifest(PersistentVolume, {"spec": {"csi": {"driver": driver}, "claimRef": {"uid": bound_to}}})
    kube = AsyncMock()
    kube.require.side_effect = [Unavailable("down"), volume, Namespace(ObjectMeta(uid="tenant"))]
    recorder = claim_recorder.ClaimRecorder(kube, ["curve"])
    summary = claim_recorder._summarize(claim)
    assert summary is not None
    recorder._note_change(summary)
    with pytest.raises(Unavailable):
        await recorder._write_changes()
    await recorder._write_changes()
    return [call.args[3]["metadata"]["annotations"] for call in kube.patch.await_args_list]


async def test_record_has_the_labels_the_requested_size_and_the_namespace() -> None:
    (written,) = await record({"app": "shop"})
    stored = claim_record.parse(written[claim_record.RECORD_ANNOTATION])
    assert (stored.metadata.labels, stored.size) == ({"app": "shop"}, "500Mi")
    assert written[claim_record.NAMESPACE_UID_ANNOTATION] == "tenant"


async def test_tenant_cannot_write_to_another_volume_or_store_a_large_record() -> None:
    assert not await record({}, driver="other") and not await record({}, bound_to="another PVC")
    (written,) = await record({f"label-{number}": "value" for number in range(1000)})
    assert written[claim_record.RECORD_ANNOTATION] is None
