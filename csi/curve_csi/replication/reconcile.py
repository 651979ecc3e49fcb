"""Reconcile one CurveReplication: observe this site, update the snapshotclone service, and write the status.

The snapshotclone service moves the data between the primary site and the standby. In this module, `site` is the
service's record of the replication, and `before` is the status that the previous round wrote. A request is a promotion,
a demotion or a failover drill that a user has put into that status. It goes from New through Preparing (its
preconditions are checked) and Applied (the service is changing the role) to Done or Failed. `requests` decides each
step.

The status has an *entry* for each PVC, whose state `claims` decides. The states that matter here are Bound (it has the
replicated data), Conflict (it has other data, or cannot use them) and Releasing (it was deleted, but it or its
PersistentVolume still exists).

A *round* is one call of `Reconciler.reconcile`. `site.role` is the role now and `before.role` the role in the previous
round, so they differ in the first round after a change. `before.role` is empty for a new resource.

This module never provisions a PVC. It only publishes in the status which data each PVC is to get. *The guard* (see
`guard`) wraps the driver's CreateVolume, reads that status, and gives the PVC its data or makes it wait.

The service sends block volumes as *points*, which are snapshots of all of them at one instant. Shared PVCs travel as
backups instead. The primary lists them in `site.description`, each with a `SharedSource` that names its directory and
up to two backups:

- `final` is the backup that a demotion made after the pods had stopped, so it has every write.
- `origin` is the backup from which the directory was restored, which stands in until it has a backup of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

from curve_csi.block import volume_id
from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_csi.replication import claims, requests, resources
from curve_csi.replication.claims import Observed, Replica
from curve_csi.replication.drills import Drills
from curve_csi.snapshots.claims import labels_of
from curve_csi.spec.labels import CREATOR_LABEL
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveReplication, ReplicationSpec
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import CsiSource, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kube.replication import ClaimStatus, Request, SharedSource, SiteStatus
from curve_storage.client.backups import to_exception
from curve_storage.client.replications import phase_name, role_name
from curve_storage.clock import Clock
from curve_storage.errors import Aborted, CurveError, FailedPrecondition, InvalidArgument, NotFound, PoolFull
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool, split_pool_name
from curve_storage.proto import backups_pb2
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import replications_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import NAMESPACE_UID_LABEL, PERSISTENT_VOLUME_LABEL
from curve_storage.units import format_time

K = TypeVar("K", bound=KubeObject)

_BACKUP_CHECK_SECONDS = 300.0
"""How often the backups of shared PVCs are listed between requests. An object store may charge for that."""
_BACKUP_RETRY_SECONDS = 30.0
_FAILOVER_SEARCH_SECONDS = 2.0
"""How long a round of a forced promotion waits for the bucket. The search continues after the promotion."""
_MAX_MESSAGE_LENGTH = 4000

log = logs.get("curve_csi.replication")


class Reconciler:
    """Reconciles one CurveReplication with this site's PVCs and the snapshotclone service.

    Everything that must survive a restart is kept in the resource's status or in that service.
    """

    def __init__(
        self, kube: KubeClient, backend: BlockBackend, drivers: Mapping[str, str], clock: Clock, installation: str
    ) -> None:
        self._kube = kube
        self._backend = backend
        self._rpc = backend.backups.replications
        self._drivers = drivers
        self._clock = clock
        self._installation = installation
        self._drills = Drills(kube, backend, installation)
        self._next_backup_check = 0.0
        self._backups: dict[SharedSource, dict[str, str]] = {}
        """The fields of `ClaimStatus` that the last search for the backup of each source has yielded."""

    async def reconcile(self, resource: CurveReplication, namespaces: Collection[str]) -> None:
        """Reconcile a CurveReplication once, and write the result or the error to its status.

        Args:
            namespaces: The namespaces of all replicated PVCs, in which no failover drill may run.
        """
        before = claims.status_of(resource)
        # The request may have been written long ago, while no controller was running. It is therefore dated from the
        # last change of the resource, so that it can expire instead of changing the role by surprise.
        if (request := before.request) and request.state == "New" and not request.started:
            before = _with_request(before, request, started=resources.find_last_change(resource))
        try:
            status, problem = await self._reconcile(resource, before, namespaces)
        # The role, the phase and the PVCs stay as they were last known, because the guard acts on them.
        except CurveError as error:
            status = before.model_copy(update={"message": ""})
            problem = str(error)
            if (request := before.request) and request.is_running:
                started = request.started or int(self._clock.wall())
                status = _with_request(status, request, message=problem, started=started)
                # A request that could not even begin fails, so that it cannot take effect by surprise later.
                if request.state == "New" and self._clock.wall() - started > requests.WAIT_SECONDS:
                    status = _with_request(status, request, state="Failed", message=problem)
        await self._publish(resource, status, problem)

    async def _reconcile(
        self, resource: CurveReplication, before: SiteStatus, namespaces: Collection[str]
    ) -> tuple[SiteStatus, str]:
        """Return the new status, and the problem that makes the replication not ready, or ""."""
        spec = resource.settings
        site = await self._get_or_create(resource, before)
        observed = await self._observe(spec, site, before)
        entries = claims.assess_claims(spec, observed, before, is_primary=site.role == pb.ROLE_PRIMARY)
        status = SiteStatus(
            phase=phase_name(site.phase),
            message=site.message,
            role=role_name(site.role),
            last_sync_time=format_time(site.last_point.taken_ms) if site.HasField("last_point") else None,
            last_sync_bytes=site.last_point.uploaded_bytes,
            claims=await self._with_backups(entries, site, before),
            # These are the snapshots of writes that a failover has abandoned, and the volumes that the primary no
            # longer replicates.
            diverged=[f"{each.path}@{each.name}" for each in site.diverged],
            retained=[each.path for each in site.retained],
            drills=[drill for each in before.drills if (drill := await self._drills.follow(each))],
            request=before.request,
        )
        # Kubernetes can bind a PVC to an existing PersistentVolume without asking the guard. The Helm chart therefore
        # installs an admission policy, which refuses to bind a waiting PVC to the wrong volume. That policy exempts
        # `ordinary_claims`, the unbound PVCs that expect no replicated data.
        status = status.model_copy(update={"ordinary_claims": claims.list_ordinary_claims(status, observed)})
        problem = ""
        try:
            await self._protect_claims(status, observed)
            await self._configure(spec, site, status.claims, observed)
        # A wrong setting must not prevent a failover.
        except CurveError as error:
            problem = str(error)
        if (request := status.request) and request.is_running:
            try:
                # Only the request for a drill has a namespace.
                if request.namespace in namespaces:
                    raise InvalidArgument(
                        f"cannot run a drill in the namespace {request.namespace}: it has replicated PVCs",
                        todo="Use a new namespace",
                    )
                status = await self._advance(spec, site, status, request, observed)
            except (InvalidArgument, FailedPrecondition, PoolFull) as error:
                status = _with_request(status, request, state="Failed", message=str(error))
        is_seeding = site.role == pb.ROLE_STANDBY and site.phase == pb.PHASE_SEEDING
        # Until the first copy has arrived, it is normal for a PVC to lack its data, so only conflicts are problems.
        # At other times no state is named, which makes `describe_problems` report the messages of all PVCs.
        reported_states = ["Conflict"] if is_seeding else []
        return status, problem or requests.describe_problems(status.claims, *reported_states)

    async def _get_or_create(self, resource: CurveReplication, before: SiteStatus) -> pb.Replication:
        """Return the service's replication for a resource, and create it if there is none."""
        name = resource.name
        spec = resource.settings
        try:
            site: pb.Replication = await self._rpc.Get(pb.ReplicationRef(name=name))
        except NotFound:
            # After a loss of the service's etcd, the initial role may be long out of date.
            role = pb.ROLE_PRIMARY if (before.role or spec.initial_role) == "Primary" else pb.ROLE_STANDBY
            standby = self._standby_spec(spec, await self._observe(spec, pb.Replication(), before))
            site = await self._rpc.Apply(pb.ApplyRequest(name=name, role=role, standby=standby))
        if site.phase == pb.PHASE_DELETING:
            raise FailedPrecondition("an earlier replication of this name is still being deleted", todo=site.message)
        resources.check_owner(resource, site.standby.labels, self._installation)
        return site

    async def _observe(self, spec: ReplicationSpec, site: pb.Replication, before: SiteStatus) -> Observed:
        """Read this site's PVCs, replicated volumes and StorageClasses.

        These fields of the result are keyed by the name of the PVC:

        - `claims` (`found` below) has every PVC of the namespace.
        - `sources` has `spec.csi` of the PersistentVolume of each relevant *bound* PVC. It is not a `SharedSource`.
        - `replicas` has this site's block volume for each replicated PVC. It is a whole volume, not a Raft replica.
        - `shared` has the shared PVCs as the primary has described them.
        """
        kube = self._kube
        cluster = await self._backend.cluster_id()
        found = await self._list_by_name(PersistentVolumeClaim, spec.claims.namespace)
        shared = claims.decode_shared(site.description, before)
        replicas = {}
        sources = {}
        manifests = {each.name: each.manifest for each in before.claims}
        for each in (each for each in site.volumes if claims.is_claim_name(each.key)):
            csi_id = str(volume_id.VolumeId(cluster, each.pool or DEFAULT_POOL, each.volume_id))
            persistent = None
            had_claim = False
            # The service may still list a volume that has just been deleted.
            with suppress(NotFound):
                # Without a bound PVC, it matters whether the volume has had one, and whether that has left a
                # PersistentVolume. A volume gets the label with that name when it is given to a PVC.
                if not claims.bound_volume(found.get(each.key)):
                    labels = (await self._backend.get(csi_id)).labels
                    persistent = await resources.find_persistent_volume(kube, csi_id, labels)
                    had_claim = PERSISTENT_VOLUME_LABEL in labels
                manifest = each.description or manifests.get(each.key, "")
                replicas[each.key] = Replica(csi_id, manifest, each.pool, each.encrypted, persistent, had_claim)
        for name, claim in found.items():
            is_relevant = name in replicas or name in shared or claims.is_selected(spec, claim)
            if is_relevant and (bound := claims.bound_volume(claim)):
                volume = await kube.get(PersistentVolume, bound)
                sources[name] = (volume.spec.csi if volume else None) or CsiSource()
        classes = await self._list_by_name(StorageClass)
        pools = (await self._backend.client.topology.ListPools(mds.Empty(), timeout=MDS_TIMEOUT)).pools
        local = {split_pool_name(each.name)[0] for each in pools if is_local_pool(each.name)}
        retained = {each.key: each.path for each in site.retained if claims.is_claim_name(each.key)}
        return Observed(cluster, self._drivers, found, sources, replicas, shared, classes, local, retained)

    async def _list_by_name(self, kind: type[K], namespace: str = "") -> dict[str, K]:
        # The list is strict, because a PVC that seems to be unbound can leave the replication.
        return {each.name: each async for each in self._kube.list(kind, namespace, strict=True)}

    async def _with_backups(
        self, entries: Sequence[ClaimStatus], site: pb.Replication, before: SiteStatus
    ) -> list[ClaimStatus]:
        """Add to each shared PVC the backup from which it would be restored now.

        Searching the bucket may cost money, so the results are cached. The cache is cleared periodically. It is also
        cleared for a new request and after a change of the role, so that a promotion restores no outdated backup.
        """
        request = before.request
        is_primary = site.role == pb.ROLE_PRIMARY
        is_due = self._clock.monotonic() >= self._next_backup_check or before.role != role_name(site.role)
        if is_due or (request is not None and request.state == "New"):
            self._next_backup_check = self._clock.monotonic() + _BACKUP_CHECK_SECONDS
            self._backups.clear()
        earlier = {each.name: each for each in before.claims}
        # A forced request at a standby is taken for a failover, because a standby has no primary role to give up. A
        # failover must succeed even if the bucket does not answer, so its searches get a timeout.
        is_failover = request and request.is_running and request.force and before.role != "Primary"

        async def complete(entry: ClaimStatus) -> ClaimStatus:
            if entry.shared is None:
                return entry
            last = earlier.get(entry.name, entry)
            # A restore must keep the backup with which it may have begun. The backup is therefore chosen as follows:
            #
            #   At a standby                            Search. Nothing is restored yet.
            #   In the first round as the primary       Search, to get the newest backup for the restore.
            #   Later, Bound now or in the last round   Search. The PVC has had its data, so that restore is over.
            #   Later, Bound in neither round           Keep `last.backup`. CreateVolume may be restoring it.
            is_restoring = is_primary and before.role == "Primary" and "Bound" not in (entry.state, last.state)
            if last.backup and is_restoring:
                return entry.model_copy(update={"backup": last.backup, "backup_time": last.backup_time})
            if entry.shared not in self._backups:
                try:
                    async with asyncio.timeout(_FAILOVER_SEARCH_SECONDS if is_failover else None):
                        backup = await self._find_backup(entry.shared)
                    self._backups[entry.shared] = {"backup": backup.id, "backup_time": format_time(backup.created_ms)}
                except CurveError as error:
                    self._backups[entry.shared] = {"message": str(error)}
                    self._next_backup_check = self._clock.monotonic() + _BACKUP_RETRY_SECONDS
                except TimeoutError:
                    return entry
            found = self._backups[entry.shared]
            return entry.model_copy(update=found | {"message": entry.message or found.get("message", "")})

        return list(await asyncio.gather(*map(complete, entries)))

    async def _find_backup(self, source: SharedSource) -> backups_pb2.Backup:
        """Return the complete backup that has the newest files of a shared volume, or raise NotFound."""
        client = self._backend.backups
        listed = await client.list_backups(volume_path=source.path)
        found = [each for each in listed if each.cluster_id == source.cluster and each.state == backups_pb2.STATE_DONE]
        if source.final:
            # A user can demote a demoted site again, to save files that were written to its shared PVCs since. That
            # makes a newer `final-...` backup. But only a primary can change the description, so `source.final` still
            # names the first one. The newer ones are found by their names.
            final = await client.rpc.Get(backups_pb2.BackupRef(backup=source.final))
            later = [each for each in found if each.name.startswith("final-") and each.created_ms > final.created_ms]
            found = [final, *later]
        elif not found and source.origin:
            found = [await client.rpc.Get(backups_pb2.BackupRef(backup=source.origin))]
        # The list is ordered oldest first. A backup that was fetched by its ID has not been checked for completeness.
        if not found or found[-1].state != backups_pb2.STATE_DONE:
            raise NotFound(
                "it is a shared PVC without a backup, so it cannot fail over",
                todo="Give it a backup schedule at the primary",
            )
        return found[-1]

    async def _protect_claims(self, status: SiteStatus, observed: Observed) -> None:
        """At a standby, mark the PVCs that wait, and free the volumes of deleted PVCs for their successors."""
        if status.role != "Standby":
            return
        for entry in status.claims:
            claim = observed.claims.get(entry.name)
            if claim and not entry.bound_to:
                # The guard never gives a marked PVC an empty volume, even if the CurveReplication is deleted.
                await resources.mark_waiting(self._kube, claim)
            replica = observed.replicas.get(entry.name)
            volume = replica.persistent_volume if replica and entry.state == "Releasing" else None
            is_released = volume is not None and volume.status.phase == "Released"
            # The next PVC of this name cannot get the volume while the old PersistentVolume exists. With the policy
            # Delete, the provisioner removes that object, and the guard keeps the volume. With Retain, nobody else
            # would remove it. Deleting the object does not delete the volume.
            if volume and is_released and volume.spec.persistent_volume_reclaim_policy == "Retain":
                await self._kube.delete(PersistentVolume, volume.name, uid=volume.uid)

    def _standby_spec(self, spec: ReplicationSpec, observed: Observed) -> pb.StandbySpec:
        """Return the owner, labels and pool of the volumes that this site creates as a standby."""
        labels = {
            CREATOR_LABEL: self._backend.driver,
            resources.INSTALLATION_LABEL: self._installation,
            resources.NAMESPACE_LABEL: spec.claims.namespace,
        }
        standby = pb.StandbySpec(owner="csi", labels=labels)
        if name := spec.storage_class_name:
            if problem := claims.check_class(name, "block", observed):
                raise InvalidArgument(problem, where="spec.storageClassName", todo="Choose another class")
            standby.pool = observed.classes[name].parameters.get("pool", DEFAULT_POOL)
        return standby

    async def _configure(
        self, spec: ReplicationSpec, site: pb.Replication, entries: Sequence[ClaimStatus], observed: Observed
    ) -> None:
        """Pass the settings and the PVCs to the service. This never changes the role."""
        change = _describe_group(site, entries, {}, observed.cluster)
        change.interval_seconds = spec.interval_seconds
        try:
            change.standby.CopyFrom(self._standby_spec(spec, observed))
        # A wrong class must not keep new PVCs from being replicated.
        finally:
            await self._rpc.Apply(change)

    async def _advance(
        self, spec: ReplicationSpec, site: pb.Replication, status: SiteStatus, request: Request, observed: Observed
    ) -> SiteStatus:
        """Take the next step of a running request.

        A round calls this once, and does not wait. `requests.decide` says whether to wait, finish, fail or act. Acting
        can take several rounds, because a demotion stays in Preparing until its backups are complete.
        """
        if request.state == "New" and not requests.has_expired(request, site, self._clock.wall()):
            # The service forces a change only for its current token, and then replaces the token. It is stored in this
            # round and used in a later one, so that a repeated step cannot force anything twice.
            token = site.force_token if request.force else ""
            now = int(self._clock.wall())
            return _with_request(status, request, state="Preparing", started=now, force_token=token, message="")
        namespace = spec.claims.namespace
        pods = await self._find_pods(namespace, observed) if request.action == "Demote" else {}
        step, reason = requests.decide(request, site, status.claims, pods, self._clock.wall())
        if step != "act":
            state = {"wait": request.state, "finish": "Done", "fail": "Failed"}[step]
            return _with_request(status, request, state=state, message=reason)
        if request.action == "Drill":
            if all(each.namespace != request.namespace for each in status.drills):
                drill = await self._drills.start(request.namespace, site, status.claims)
                status = status.model_copy(update={"drills": [*status.drills, drill]})
            return _with_request(status, request, state="Done", message="")
        if request.action == "Demote":
            # Shared PVCs travel as backups, so the role changes only after each has a complete one.
            shared = [each.name for each in status.claims if each.shared and observed.find_directory(each.name)]
            # In a planned move, the other site will restore these backups. If it has taken over already, they only
            # preserve the abandoned files, and are named `diverged-...` instead of `final-...`.
            is_final = not request.force and site.peer_role != pb.ROLE_PRIMARY
            backups = {
                name: await self._back_up(namespace, name, request, observed, is_final=is_final) for name in shared
            }
            request = request.model_copy(update={"backups": {name: each.id for name, each in backups.items()}})
            for name, each in backups.items():
                if each.state != backups_pb2.STATE_DONE:
                    progress = f"backing up the shared PVC {name}: {each.error.what or f'{each.percent}%'}"
                    return _with_request(status, request, message=progress)
            # Name the backups in the description now, because the demotion below freezes it.
            if not request.force:
                await self._rpc.Apply(_describe_group(site, status.claims, request.backups, observed.cluster))
        role = requests.ROLES[request.action]
        await self._rpc.Apply(pb.ApplyRequest(name=site.name, role=role, force=request.force_token))
        log.info("changing the role of a replication", replication=site.name, role=role_name(role), force=request.force)
        return _with_request(status, request, state="Applied", message="")

    async def _find_pods(self, namespace: str, observed: Observed) -> dict[str, str]:
        """Return a pod for each PVC in use. A finished pod counts for a shared PVC, which it may just have changed."""
        found = {}
        # The list is strict, because a demotion begins as soon as no pod seems to use a PVC.
        async for pod in self._kube.list(Pod, namespace, strict=True):
            for name in pod.claim_names:
                # Only a bound PVC is in `sources`.
                if name in observed.sources and (not pod.has_ended or observed.find_directory(name)):
                    found[name] = pod.name
        return found

    async def _back_up(
        self, namespace: str, name: str, request: Request, observed: Observed, *, is_final: bool
    ) -> backups_pb2.Backup:
        """Start or find a demotion's backup of a shared PVC. Raises FailedPrecondition if it has failed."""
        rpc = self._backend.backups.rpc
        # An earlier round has started the backup, and has stored its ID in the request.
        if name in request.backups:
            backup: backups_pb2.Backup = await rpc.Get(backups_pb2.BackupRef(backup=request.backups[name]))
        else:
            kind = "final" if is_final else "diverged"
            create = backups_pb2.CreateBackupRequest(
                directory=observed.find_directory(name), name=f"{kind}-{request.id}"
            )
            # `kubectl curve restore` finds the backups of a PVC by these labels. Other backups do not get them, because
            # it would take their abandoned files for the newest ones.
            if is_final:
                uid = (await self._kube.require(Namespace, namespace)).uid
                create.labels.update({**labels_of(observed.claims[name]), NAMESPACE_UID_LABEL: uid})
            backup = await rpc.Create(create)
        if backup.state not in (backups_pb2.STATE_RUNNING, backups_pb2.STATE_DONE):
            raise FailedPrecondition(f"cannot back up the shared PVC {name}: {to_exception(backup.error)}")
        return backup

    async def _publish(self, resource: CurveReplication, status: SiteStatus, problem: str) -> None:
        """Write the status with its Ready condition, unless the resource has changed since it was read."""
        is_failing = status.phase in ("Failing", "Superseded")
        message = (status.message if is_failing else "") or problem or status.message
        ready = "False" if problem or is_failing else "True"
        # The condition keeps its transition time unless its status changes.
        since = (each.last_transition_time for each in resource.conditions if each.status == ready)
        common = {"observedGeneration": resource.metadata.generation, "message": message[:_MAX_MESSAGE_LENGTH]}
        condition = {
            "type": "Ready",
            "status": ready,
            "reason": "ActionRequired" if problem and not is_failing else status.phase,
            "lastTransitionTime": next(since, format_time(int(self._clock.wall() * 1000))),
        }
        after = status.model_dump(by_alias=True, exclude_none=True) | common | {"conditions": [condition | common]}
        if after != resource.status:
            version = resource.metadata.resource_version
            # The subresource ignores everything but the status, so nothing else has to be sent.
            manifest = {
                "apiVersion": CurveReplication.resource.api_version,
                "kind": CurveReplication.resource.kind,
                "metadata": {"name": resource.name, "namespace": resource.namespace, "resourceVersion": version},
                "status": after,
            }
            with suppress(Aborted, NotFound):
                await self._kube.replace(CurveReplication, manifest, subresource="status")


def _with_request(status: SiteStatus, request: Request, **changes: object) -> SiteStatus:
    return status.model_copy(update={"request": request.model_copy(update=changes)})


def _describe_group(
    site: pb.Replication, entries: Sequence[ClaimStatus], final_backups: Mapping[str, str], cluster: str
) -> pb.ApplyRequest:
    """Return the request that tells the service which PVCs the replication (its *group* of volumes) consists of.

    Only a primary sets them, and only until its demotion has begun. Otherwise the request leaves them unchanged.
    `final_backups` has the ID of a demotion's backup for each shared PVC.
    """
    change = pb.ApplyRequest(name=site.name)
    if site.role == site.desired_role == pb.ROLE_PRIMARY:
        change.description = claims.encode_shared(entries, final_backups, cluster)
        for each in entries:
            if each.volume:
                reference = mds.VolumeRef(id=volume_id.parse(each.volume).number)
                change.volumes.add(key=each.name, volume=reference, description=each.manifest)
    return change
