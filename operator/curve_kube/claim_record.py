"""The *record* of a PVC, from which it is created again after a restore, a migration or a failover. No I/O.

A PVC belongs to the tool that has deployed it, such as Helm. That tool can keep managing the new PVC only if it has
the same labels, the same requested size, and the *adoption annotations* by which Helm and CloudNativePG recognize their
objects. The size of the volume cannot stand in for the requested one, because it is rounded up.

Records are stored with backups, with volumes in the trash, and at a standby site. Others may be able to write there,
and an administrator's credentials create the PVC. `parse` therefore keeps only a fixed set of validated fields.
"""

import re
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import field
from msgspec.structs import replace

from curve_kube.objects.decoding import convert, decode
from curve_kube.objects.meta import ADOPTION_ANNOTATIONS, HELM_NAMESPACE, HELM_RELEASE, Manifest
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.quantities import parse_quantity

RECORD_ANNOTATION: Final = "csi.curve.io/claim-record"
"""The annotation of a PersistentVolume that holds the record of its PVC, which is gone when the volume is deleted."""
NAMESPACE_UID_ANNOTATION: Final = "csi.curve.io/namespace-uid"
"""The annotation of a PersistentVolume that tells its PVC's namespace from a later one of the same name."""
REPLACED_ANNOTATION: Final = "csi.curve.io/replaced"
"""Marks a PersistentVolume that a restore has taken from its PVC and retained. It holds the former reclaim policy."""

_WORD = "[a-z0-9](?:[-a-z0-9]*[a-z0-9])?"
_LABEL_WORD = "[A-Za-z0-9](?:[-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
_RESERVED_KEY = re.compile(r"(?!app\.kubernetes\.io/)(.*\.)?(kubernetes|k8s)\.io/.*")
"""The labels that belong to Kubernetes itself."""
_ADOPTION_VALUE = re.compile("[a-z0-9.-]{1,53}")
"""53 characters is the limit for the name of a Helm release."""

ObjectName = Annotated[str, msgspec.Meta(pattern=rf"\A{_WORD}(?:\.{_WORD})*\Z", max_length=253)]
_QUANTITY = r"[0-9]{1,24}(?:\.[0-9]{1,9})?(?:[KMGTPE]i|[mkMGTPE]|[eE][0-9]{1,2})?"


class _Part(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The base class of the structs that hold a PVC's saved fields. Decoding drops the fields that they lack."""


class _Metadata(_Part, frozen=True):
    name: ObjectName
    namespace: Annotated[str, msgspec.Meta(pattern=rf"\A{_WORD}\Z", max_length=63)]
    labels: dict[
        Annotated[str, msgspec.Meta(pattern=rf"\A(?:{_WORD}(?:\.{_WORD})*/)?{_LABEL_WORD}\Z", max_length=317)],
        Annotated[str, msgspec.Meta(pattern=rf"\A(?:{_LABEL_WORD})?\Z")],
    ] = {}
    annotations: dict[str, str] = {}
    owner_references: list[dict[str, Any]] = []


class _Requests(_Part, frozen=True):
    storage: Annotated[str, msgspec.Meta(pattern=rf"\A(?:{_QUANTITY})?\Z")] = ""


class _Resources(_Part, frozen=True):
    requests: _Requests = field(default_factory=_Requests)


class _Spec(_Part, frozen=True):
    access_modes: list[Literal["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany", "ReadOnlyMany"]]
    volume_mode: Literal["Filesystem", "Block"]
    storage_class_name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9.-]{0,253}\Z")] = ""
    volume_attributes_class_name: ObjectName | None = None
    resources: _Resources = field(default_factory=_Resources)


class ClaimRecord(_Part, frozen=True):
    """The parts of a PVC's manifest that do not depend on its volume."""

    metadata: _Metadata
    spec: _Spec

    @property
    def size(self) -> str:
        """The size that the PVC has requested, as a quantity, or "" if that is unknown."""
        return self.spec.resources.requests.storage


def encode(claim: PersistentVolumeClaim) -> str:
    """Return the record of a PVC as JSON, with the parts that are valid in another cluster."""
    metadata: Manifest = {"name": claim.name, "namespace": claim.namespace}
    if claim.metadata.labels:
        metadata["labels"] = claim.metadata.labels
    # Other annotations describe the lost volume, or might overwrite data.
    if kept := {key: value for key, value in claim.metadata.annotations.items() if key in ADOPTION_ANNOTATIONS}:
        metadata["annotations"] = kept
    size = claim.spec.resources.requests.storage
    portable = {
        "accessModes": claim.spec.access_modes or None,
        "storageClassName": claim.spec.storage_class_name,
        "volumeMode": claim.spec.volume_mode,
        "volumeAttributesClassName": claim.spec.volume_attributes_class_name or None,
        "resources": {"requests": {"storage": size}} if size else None,
    }
    spec = {key: value for key, value in portable.items() if value is not None}
    return msgspec.json.encode({"metadata": metadata, "spec": spec}).decode()


def parse(text: str) -> ClaimRecord:
    """Return the parts of a stored, untrusted record that are safe to restore. Raises ValueError if it is invalid."""
    try:
        record = decode(text.encode(), ClaimRecord)
    except (RecursionError, msgspec.MsgspecError) as error:
        raise ValueError(str(error)) from None
    stored = record.metadata
    labels = {key: value for key, value in stored.labels.items() if not _RESERVED_KEY.fullmatch(key)}
    annotations = {
        key: value
        for key, value in stored.annotations.items()
        if key in ADOPTION_ANNOTATIONS and key != HELM_NAMESPACE and _ADOPTION_VALUE.fullmatch(value)
    }
    if HELM_RELEASE in annotations:
        annotations[HELM_NAMESPACE] = stored.namespace
    return replace(record, metadata=_Metadata(stored.name, stored.namespace, labels, annotations))


def from_live_claim(claim: Manifest) -> ClaimRecord:
    """Return the record of a PVC that is replaced in its own namespace, and so keeps its owners and annotations."""
    record = convert(claim, ClaimRecord)
    # These describe the old volume or the old spec.
    outdated = (
        "pv.kubernetes.io/",
        "volume.kubernetes.io/",
        "volume.beta.kubernetes.io/",
        "kubectl.kubernetes.io/last-applied-configuration",
    )
    annotations = {key: text for key, text in record.metadata.annotations.items() if not key.startswith(outdated)}
    return replace(record, metadata=replace(record.metadata, annotations=annotations))


def build_claim(record: ClaimRecord, namespace: str, name: str, *, size: str = "", **spec: Any) -> Manifest:
    """Return the manifest of the PVC `namespace`/`name` that a record describes.

    `size` replaces the recorded size. `spec` adds or replaces fields of the spec, and None removes one.
    """
    metadata = msgspec.to_builtins(replace(record.metadata, name=name, namespace=namespace))
    if namespace != record.metadata.namespace and HELM_NAMESPACE in record.metadata.annotations:
        metadata["annotations"][HELM_NAMESPACE] = namespace
    fields = msgspec.to_builtins(record.spec) | {"resources": {"requests": {"storage": size or record.size}}} | spec
    fields = {key: value for key, value in fields.items() if value is not None}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": fields}


def fit_size(requested: str, capacity: str) -> str:
    """Return the size with which a PVC can bind to an existing volume, which may be smaller than it has requested."""
    return min(requested or capacity, capacity, key=parse_quantity)
