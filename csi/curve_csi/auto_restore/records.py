"""Remember which backup each CreateVolume request restores, and which PVCs have had their backup.

After a reinstallation, the CSI controller fills each new PVC from the backup that a *former* Curve cluster made of the
PVC with the same name (see `controller`). With the record, a repeated request continues with the same backup. A later
PVC of that name is normally empty, because the user may have deleted the first one to get rid of its data.

The record must outlive its PVC, and a tenant must not be able to write it. It is therefore an annotation of a Lease in
Curve's namespace, with one Lease for each PVC name. The controller may write Leases anyway, whereas the permission to
write ConfigMaps would let it change the configuration of the daemons.
"""

import hashlib

import msgspec

from curve_kube.client import KubeClient
from curve_kube.objects.core import Lease
from curve_kube.objects.meta import Manifest
from curve_storage.errors import CurveError, FailedPrecondition, Unavailable

RECORD_LABEL = "csi.curve.io/restore-record"
RECORD_ANNOTATION = "csi.curve.io/restores"
_MAX_RESTORES = 16
"""The maximum number of restores that are remembered for one PVC name. Recreating the PVC can add one."""


class Restore(msgspec.Struct, frozen=True, kw_only=True):
    """The restore that one CreateVolume request has begun.

    Attributes:
        former: The former cluster, with the time as of which its backups were used.
        size: The bytes that the backup needs.
        is_delivered: Whether the volume was ready while its PVC still existed. Only that uses up the backup.
        owners: The UIDs of the objects that owned the PVC then, such as its StatefulSet.
        namespace_uid: The UID of the PVC's namespace, or "" in the record of an earlier version.
    """

    former: str
    backup: str
    taken_ms: int
    size: int
    is_delivered: bool = False
    owners: tuple[str, ...] = ()
    namespace_uid: str = ""


class ClaimRecord(msgspec.Struct, frozen=True):
    """The restores into the PVCs of one NAMESPACE/NAME, oldest first, by the name of their request."""

    claim: str
    restores: dict[str, Restore] = {}

    def find_delivered(self, former: str) -> Restore | None:
        """Return the last restore from a former cluster whose data has reached a PVC."""
        return next(
            (each for each in reversed(self.restores.values()) if each.is_delivered and each.former == former), None
        )


class StoredRecord:
    """Reads and writes the Lease that records the restores of one PVC name. `load` must be called first."""

    def __init__(self, kube: KubeClient, namespace: str, cluster_id: str, claim: str) -> None:
        self._kube = kube
        self._namespace = namespace
        # A new Curve cluster in the same namespace must not find the records of its predecessor.
        self._name = f"curve-restore-{hashlib.sha256(f'{cluster_id}/{claim}'.encode()).hexdigest()[:32]}"
        self._version = ""
        self.value = ClaimRecord(claim)

    async def load(self) -> None:
        if (lease := await self._kube.get(Lease, self._name, self._namespace)) is None:
            return
        self._version = lease.metadata.resource_version
        try:
            self.value = msgspec.json.decode(lease.metadata.annotations.get(RECORD_ANNOTATION, ""), type=ClaimRecord)
        except msgspec.MsgspecError as error:
            raise FailedPrecondition(
                f"cannot read whether the PVC has been restored before: {error}",
                where=f"Lease {self._namespace}/{self._name}",
                todo="Delete the Lease. The PVC then counts as not restored",
            ) from None

    async def store(self, request: str, restore: Restore | None) -> None:
        """Set or remove the restore of a request. Raises Unavailable, also if the record has changed since `load`."""
        if self.value.restores.get(request) == restore:
            return
        entries = [(name, each) for name, each in (self.value.restores | {request: restore}).items() if each]
        value = ClaimRecord(self.value.claim, dict(entries[-_MAX_RESTORES:]))
        metadata: Manifest = {
            "name": self._name,
            "namespace": self._namespace,
            "labels": {RECORD_LABEL: "true"},
            "annotations": {RECORD_ANNOTATION: msgspec.json.encode(value).decode()},
        }
        manifest = {"apiVersion": Lease.resource.api_version, "kind": Lease.resource.kind, "metadata": metadata}
        try:
            if self._version:
                metadata["resourceVersion"] = self._version
                stored = await self._kube.replace(Lease, manifest)
            else:
                stored = await self._kube.create(Lease, manifest)
        # Other errors, such as AlreadyExists, would tell the provisioner that no volume exists.
        except CurveError as error:
            raise Unavailable(f"cannot record the restore: {error}", todo="It is retried automatically") from error
        self._version = stored["metadata"]["resourceVersion"]
        self.value = value
