"""Wrap a driver's controller service, so that a new PVC is filled from the backup that a former cluster has made of it.

The *setting* is `spec.backup.restoreFrom` of the CurveCluster, which names the former cluster. CreateVolume reads it
from the API server instead of a cache, so that no PVC gets an empty volume because the setting has not arrived yet.

The chosen backup is recorded before anything is created. A repeated call then continues that restore, even if the
bucket or the setting has changed. Only the PVC's annotation can end it.

Each PVC name normally gets its backup once. After the data has been *delivered* to a PVC, a later PVC of that name is
empty, because the user may have deleted the first one to get rid of its data. `_is_reinstalled` has the exception.
"""

from datetime import datetime
from typing import Any

from msgspec.structs import replace

from curve_csi.auto_restore import catalog
from curve_csi.auto_restore.adopted_volumes import AdoptedVolumes
from curve_csi.auto_restore.catalog import SETTING, FormerCluster, NewVolume
from curve_csi.auto_restore.listing import Listing
from curve_csi.auto_restore.records import Restore, StoredRecord
from curve_csi.block import parameters as block_parameters
from curve_csi.fs import parameters as fs_parameters
from curve_csi.fs.backend import FilesystemBackend
from curve_csi.kube.claims import read_claim
from curve_csi.options import Options
from curve_csi.proto import csi_pb2 as csi
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.server.status_codes import SourceNotFound
from curve_csi.snapshots.handles import BACKUP_BY_UUID
from curve_csi.spec.labels import claim_labels
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import HELM_RELEASE, Manifest, ObjectReference
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, FailedPrecondition, InvalidArgument, Unavailable
from curve_storage.proto import backups_pb2, mds_pb2
from curve_storage.telemetry.claims import CLAIM_LABEL, NO_BACKUP, RESTORE_FROM
from curve_storage.units import format_time

_REFUSALS = (AlreadyExists, FailedPrecondition, InvalidArgument, SourceNotFound)
"""The errors of CreateVolume after which no restore is under way."""
_MAX_OWNERS = 4
_MAX_UID_LENGTH = 36


class AutoRestore:
    """Wraps the CSI controller service `inner` of the driver that `options` describes. Other calls pass unchanged."""

    def __init__(self, inner: Any, kube: KubeClient, cluster: Cluster, options: Options) -> None:
        self._inner = inner
        self._kube = kube
        self._is_shared = options.kind == "fs"
        self._namespace, _, self._cluster_name = options.cluster_resource.partition("/")
        self._backend = FilesystemBackend(cluster)
        self._listing = Listing(self._backend.backups, cluster.clock)
        self._adopted = AdoptedVolumes(kube, cluster, options.driver, is_shared=self._is_shared)
        self._events = KubeObjects(kube, {options.kind: options.driver}, cluster.clock)

    def __getattr__(self, method: str) -> Any:
        return getattr(self._inner, method)

    async def CreateVolume(self, request: csi.CreateVolumeRequest, context: Any) -> csi.CreateVolumeResponse:
        if request.HasField("volume_content_source"):
            return await self._pass_on(request, context)
        if not (name := claim_labels(request.parameters).get(CLAIM_LABEL)):
            if await self._parse_setting(await self._read_spec()):
                raise FailedPrecondition(
                    "cannot look for a backup: the request names no PVC",
                    todo=f"Run the provisioner with --extra-create-metadata, or remove {SETTING}",
                )
            return await self._pass_on(request, context)
        claim = await read_claim(self._kube, request)
        if claim and _wants_empty_volume(claim):
            return await self._pass_on(request, context)
        record = StoredRecord(self._kube, self._namespace, await self._backend.cluster_id(), name)
        await record.load()
        if (begun := record.value.restores.get(request.name)) and not _wants_other_backup(claim, begun):
            return await self._restore(request, context, record)
        # The provisioner deletes the volume of a PVC that is gone, so it need not be filled.
        if claim is None:
            return await self._pass_on(request, context)
        return await self._create_for_new_claim(request, context, claim, record)

    async def _pass_on(self, request: csi.CreateVolumeRequest, context: Any) -> csi.CreateVolumeResponse:
        response: csi.CreateVolumeResponse = await self._inner.CreateVolume(request, context)
        return response

    async def _read_spec(self) -> Manifest:
        """Return the spec of the CurveCluster. Raises Unavailable if that does not exist."""
        resource = await self._kube.get(CurveCluster, self._cluster_name, self._namespace)
        if resource is None:
            raise Unavailable(
                "cannot find out whether the PVC must be restored: the CurveCluster does not exist",
                where=f"{self._namespace}/{self._cluster_name}",
                todo="The PVC waits until it has been created",
            )
        return resource.spec

    async def _parse_setting(self, spec: Manifest) -> FormerCluster | None:
        """Return the former cluster that the CurveCluster names, or None if it names none or the present one."""
        setting = spec.get("backup", {}).get("restoreFrom")
        if not setting or setting["clusterId"] == await self._backend.cluster_id():
            return None
        try:
            at_ms = int(datetime.fromisoformat(setting["at"]).timestamp() * 1000) if "at" in setting else None
        except ValueError as error:
            raise FailedPrecondition(f"the time in {SETTING} is invalid: {error}", todo="Correct it") from None
        return FormerCluster(setting["clusterId"], at_ms)

    async def _create_for_new_claim(
        self, request: csi.CreateVolumeRequest, context: Any, claim: PersistentVolumeClaim, record: StoredRecord
    ) -> csi.CreateVolumeResponse:
        """Create the volume of a PVC that has no restore to continue, either from a backup or empty."""
        is_chosen_by_user = RESTORE_FROM in claim.metadata.annotations
        spec = await self._read_spec()
        # A new CurveCluster can *adopt* the disks of an old one, whose volumes then have data but no PersistentVolumes.
        # A PVC gets neither a backup nor an empty volume while such a volume is labelled with its name. An adopted
        # cluster keeps its ID, so this check also applies if the setting names the present cluster.
        expects_data = spec.get("backup", {}).get("restoreFrom") and not is_chosen_by_user
        if expects_data and spec.get("earlierData", {}).get("adopt"):
            await self._adopted.check_none_left(f"{claim.namespace}/{claim.name}", request.name)
        if (former := await self._parse_setting(spec)) is None:
            if is_chosen_by_user:
                raise FailedPrecondition(
                    f"cannot restore the backup that the annotation {RESTORE_FROM} names: {SETTING} names no former "
                    "cluster",
                    todo="Set that, or remove the annotation to get an empty volume",
                )
            return await self._pass_on(request, context)
        earlier = None if is_chosen_by_user else record.value.find_delivered(str(former))
        namespace = await self._kube.require(Namespace, claim.namespace)
        if earlier and not _is_reinstalled(claim, namespace, earlier):
            reason = f"an earlier PVC of this name has been restored from cluster {former}"
        elif restore := await self._choose(request, claim, former):
            if is_chosen_by_user:
                await self._cancel_restores(request)
            await record.store(request.name, replace(restore, namespace_uid=namespace.uid))
            return await self._restore(request, context, record)
        else:
            reason = f"cluster {former} has no backup of it"
        response = await self._pass_on(request, context)
        message = f"The PVC is empty, because {reason}"
        await self._events.record_event(_refer_to(claim), "CurveCreatedEmpty", message, "Normal")
        return response

    async def _choose(
        self, request: csi.CreateVolumeRequest, claim: PersistentVolumeClaim, former: FormerCluster
    ) -> Restore | None:
        """Choose the backup of a PVC, or return None if it certainly has none. Raises if the PVC must wait."""
        name = f"{claim.namespace}/{claim.name}"
        chosen_id = claim.metadata.annotations.get(RESTORE_FROM)
        try:
            backups = await self._listing.get_catalog(former)
            backup = backups.choose(name) if chosen_id is None else backups.find(name, chosen_id)
            if backup is None:
                return None
            if chosen_id is None:
                backups.check_not_superseded(name, await self._backend.cluster_id())
            volume = NewVolume(
                is_shared=self._is_shared,
                is_encrypted=await self._is_class_encrypted(request),
                volume_mode=claim.spec.volume_mode,
            )
            catalog.check_compatible(backup, volume, is_chosen_by_user=chosen_id is not None)
        except (FailedPrecondition, Unavailable) as error:
            kind = Unavailable if error.retryable else FailedPrecondition
            raise kind(f"cannot restore the PVC: {error.what}", where=error.where, todo=error.todo) from error
        return Restore(former=str(former), backup=backup.id, taken_ms=backup.taken_ms, size=backup.size)

    async def _cancel_restores(self, request: csi.CreateVolumeRequest) -> None:
        """Cancel the tasks that earlier calls have started for a request. Raises Unavailable if it is too late."""
        rpc = self._backend.backups.rpc
        for task in (await rpc.ListTasks(mds_pb2.Empty())).tasks:
            if task.kind != "restore" or not task.target.endswith(f"/{request.name}"):
                continue
            try:
                await rpc.CancelTask(backups_pb2.TaskRef(id=task.id))
            except FailedPrecondition as error:
                # This is Unavailable, because FailedPrecondition would tell the provisioner that no volume exists.
                raise Unavailable(
                    f"cannot restore the PVC from the backup that {RESTORE_FROM} names: its volume has already been "
                    "restored from another backup",
                    where=task.source,
                    todo="Remove the annotation to keep that data, or create the PVC again with the annotation",
                ) from error

    async def _is_class_encrypted(self, request: csi.CreateVolumeRequest) -> bool:
        if not self._is_shared:
            return block_parameters.parse(request.parameters).encrypted
        return (await self._backend.require_filesystem(fs_parameters.parse(request.parameters).filesystem)).encrypted

    async def _restore(
        self, request: csi.CreateVolumeRequest, context: Any, record: StoredRecord
    ) -> csi.CreateVolumeResponse:
        """Begin or continue the restore that is recorded for a request."""
        restore = record.value.restores[request.name]
        with_source = csi.CreateVolumeRequest()
        with_source.CopyFrom(request)
        with_source.volume_content_source.snapshot.snapshot_id = BACKUP_BY_UUID + restore.backup
        # The PVC may have been expanded after its manifest was written.
        with_source.capacity_range.required_bytes = max(request.capacity_range.required_bytes, restore.size)
        try:
            response = await self._pass_on(with_source, context)
        except _REFUSALS as error:
            # The next call chooses again, because the user may have picked another backup by then.
            await record.store(request.name, None)
            raise FailedPrecondition(
                f"cannot restore the PVC from its backup {restore.backup}: {error}",
                todo=catalog.describe_choices(record.value.claim),
            ) from error
        response.volume.ClearField("content_source")
        # A PVC that was deleted while it was Pending has never had the data, so the next one of its name gets it.
        claim = await read_claim(self._kube, request)
        is_delivered = claim is not None and not claim.is_deleting
        owners = _list_owners(claim) if claim else ()
        await record.store(request.name, replace(restore, is_delivered=is_delivered, owners=owners))
        if claim:
            message = f"The PVC has the content of its backup {restore.backup} of {format_time(restore.taken_ms)}"
            await self._events.record_event(_refer_to(claim), "CurveCreatedFromBackup", message, "Normal")
        return response


def _wants_empty_volume(claim: PersistentVolumeClaim) -> bool:
    """Return whether a PVC has opted out, or is the ephemeral volume of a pod."""
    owner = claim.metadata.controller
    return claim.metadata.annotations.get(RESTORE_FROM) == NO_BACKUP or (owner is not None and owner.kind == "Pod")


def _wants_other_backup(claim: PersistentVolumeClaim | None, begun: Restore) -> bool:
    """Return whether a PVC that still waits for a restore names another backup."""
    if claim is None or begun.is_delivered:
        return False
    return claim.metadata.annotations.get(RESTORE_FROM, begun.backup) != begun.backup


def _is_reinstalled(claim: PersistentVolumeClaim, namespace: Namespace, earlier: Restore) -> bool:
    """Return whether a PVC's predecessor may have been deleted with its release, and not to get rid of its data.

    Helm uninstalls a release that has failed. That deletes the release's PVCs, and those that its objects own. By
    default, the PVCs of a StatefulSet are neither, and are deleted only with their namespace.

    Raises:
        FailedPrecondition: The PVC must wait, because only one of the two PVCs has an owner.
    """
    if HELM_RELEASE in claim.metadata.annotations or earlier.namespace_uid not in ("", namespace.uid):
        return True
    owners = _list_owners(claim)
    # A StatefulSet adds itself as the owner only after it has created the PVC, so a missing owner proves nothing.
    if bool(owners) != bool(earlier.owners):
        hint = "" if owners else "A StatefulSet adds the owner within seconds. "
        raise FailedPrecondition(
            "cannot restore the PVC: an earlier PVC of this name has been restored, and only one of the two has an "
            "owner, so it is unknown whether that PVC was deleted on purpose",
            todo=hint + catalog.describe_choices(f"{claim.namespace}/{claim.name}"),
        )
    # Owners that were deleted and installed again have new UIDs.
    return bool(owners) and set(owners).isdisjoint(earlier.owners)


def _list_owners(claim: PersistentVolumeClaim) -> tuple[str, ...]:
    # A tenant chooses how many there are, and the record must stay small.
    return tuple(each.uid[:_MAX_UID_LENGTH] for each in claim.metadata.owner_references[:_MAX_OWNERS])


def _refer_to(claim: PersistentVolumeClaim) -> ObjectReference:
    return ObjectReference(namespace=claim.namespace, name=claim.name, uid=claim.uid)
