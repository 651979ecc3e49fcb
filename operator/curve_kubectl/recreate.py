"""Create a PVC again, so that the tool that has deployed it can keep managing it.

The API server makes the creator of an object the *manager* of all its fields. Server-side apply, which Helm, Argo CD
and Flux use, then refuses to change them: the next version of a chart conflicts on a label, and an expansion on the
size. The plugin therefore *hands over* each PVC that it has created, by releasing those fields. Whoever applies a
manifest next becomes their manager.

The API server cannot do both in one request. A PVC shows whether it has been handed over, so a repeated command
finishes that.
"""

from contextlib import suppress
from typing import Final

from curve_kube.objects.meta import Manifest
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kubectl.client import Kubectl
from curve_storage.errors import Aborted

_CREATOR: Final = "curve-recreate"
_REMAINDER: Final = {
    "manager": "kubectl-curve",
    "operation": "Update",
    "apiVersion": "v1",
    "fieldsType": "FieldsV1",
    "fieldsV1": {"f:spec": {"f:volumeName": {}}},
}
"""One field keeps a manager. If none had one, the next apply would assign them all to `before-first-apply`."""


def create_claim(user: Kubectl, manifest: Manifest) -> None:
    """Create a PVC from the result of `claim_record.build_claim`, and hand it over. Raises CurveError."""
    user.create(manifest, manager=_CREATOR)
    hand_over(user, manifest["metadata"]["name"])


def needs_handover(claim: PersistentVolumeClaim) -> bool:
    """Return whether an interrupted command has created a PVC without handing it over."""
    return any(each.manager == _CREATOR for each in claim.metadata.managed_fields)


def hand_over(user: Kubectl, name: str) -> None:
    """Release the fields that `create_claim` has set in a PVC, unless that has been done. Raises CurveError."""
    while claim := user.get_manifest(PersistentVolumeClaim, name):
        managers = claim["metadata"].get("managedFields", [])
        others = [each for each in managers if each.get("manager") != _CREATOR]
        if others == managers:
            return
        metadata = {"managedFields": [*others, _REMAINDER], "resourceVersion": claim["metadata"]["resourceVersion"]}
        # Kubernetes is binding the PVC at the same time.
        with suppress(Aborted):
            user.patch(PersistentVolumeClaim, name, {"metadata": metadata})
            return
