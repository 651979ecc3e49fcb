"""Keep the record of a PVC from its deletion by `--replace` until its replacement exists.

`kubectl curve restore --replace` deletes a PVC, and creates it again from its *record*, the reusable part of its
manifest. If the command is interrupted in between, the next one needs that record. It would otherwise know only the
older one that was stored with the backup or other source.

Each record is an annotation of a Lease in Curve's namespace, where no tenant can write it. A PersistentVolume could
not hold it, because the PVC may have none. `kubectl` is a client for Curve's namespace.
"""

import hashlib
from contextlib import suppress

import msgspec

from curve_kube import selectors
from curve_kube.claim_record import NAMESPACE_UID_ANNOTATION, RECORD_ANNOTATION, ClaimRecord
from curve_kube.objects.core import Lease
from curve_kubectl.client import Kubectl
from curve_kubectl.restore_search import find_namespace_uid

REPLACING_LABEL = "csi.curve.io/replacing"


def _lease_name(record: ClaimRecord) -> str:
    claim = f"{record.metadata.namespace}/{record.metadata.name}"
    return f"curve-replace-{hashlib.sha256(claim.encode()).hexdigest()[:32]}"


def save(kubectl: Kubectl, record: ClaimRecord) -> None:
    """Store the record of a PVC that still exists, in place of any earlier one. Raises CurveError."""
    annotations = {
        RECORD_ANNOTATION: msgspec.json.encode(record).decode(),
        NAMESPACE_UID_ANNOTATION: find_namespace_uid(kubectl, record.metadata.namespace),
    }
    metadata = {"name": _lease_name(record), "labels": {REPLACING_LABEL: "true"}, "annotations": annotations}
    forget(kubectl, record)
    kubectl.create({"apiVersion": Lease.resource.api_version, "kind": Lease.resource.kind, "metadata": metadata})


def load(kubectl: Kubectl) -> dict[tuple[str, str], ClaimRecord]:
    """Return the records by the namespace and name of their PVCs, without those of namespaces that were deleted."""
    found = {}
    for lease in kubectl.list(Lease, labels=selectors.match_labels({REPLACING_LABEL: "true"})):
        annotations = lease.metadata.annotations
        with suppress(msgspec.MsgspecError):
            record = msgspec.json.decode(annotations.get(RECORD_ANNOTATION, ""), type=ClaimRecord)
            if annotations.get(NAMESPACE_UID_ANNOTATION) == find_namespace_uid(kubectl, record.metadata.namespace):
                found[record.metadata.namespace, record.metadata.name] = record
    return found


def forget(kubectl: Kubectl, record: ClaimRecord) -> None:
    """Delete the stored record of a PVC, if there is one."""
    kubectl.delete(Lease, _lease_name(record))
