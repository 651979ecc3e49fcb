"""Reconcile one CurveReplication: observe this site, update the snapshotclone service, and write the status.

The snapshotclone service moves the data between the primary site and the standby. `site` is its record of the
replication. A *round* is one call of `Reconciler.reconcile`, and `before` is the status that the previous round wrote.

The status has an *entry* for each PVC, with a state such as Bound (it has the replicated data), Conflict (it has other
data) or Releasing (it was deleted, but it or its PersistentVolume still exists). This module never provisions a PVC.
The *guard*, which wraps the driver's CreateVolume, reads the entries and gives each PVC its data or makes it wait.

A *request* is a promotion, a demotion or a failover drill that a user has put into the status. It starts as New, and
takes several rounds to become Done or Failed.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from curve_csi.block.backend import BlockBackend
from curve_csi.replication import claims, description, requests, resources
from curve_csi.replication.assessment import assess_claims
from curve_csi.replication.backup_search import BackupSearch
from curve_csi.replication.claims import Observed
from curve_csi.replication.drills import Drills
from curve_csi.replication.observe import Observer
from curve_csi.replication.provisioning import list_ordinary_claims
from curve_csi.replication.request_runner import RequestRunner, with_request
from curve_csi.spec.labels import CREATOR_LABEL
from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveReplication, ReplicationSpec
from curve_kube.objects.storage import PersistentVolume
from curve_kube.replication import ClaimStatus, SiteStatus
from curve_storage.client.replications import describe_volume_problems, phase_name, role_name
from curve_storage.clock import Clock
from curve_storage.errors import Aborted, CurveError, FailedPrecondition, InvalidArgument, NotFound, PoolFull
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.proto import replications_pb2 as pb
from curve_storage.units import format_time

_MAX_MESSAGE_LENGTH = 4000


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
        self._clock = clock
        self._installation = installation
        self._drills = Drills(kube, backend, installation)
        self._observer = Observer(kube, backend, drivers)
        self._backups = BackupSearch(backend.backups, clock)
        self._requests = RequestRunner(kube, backend, self._drills, clock)

    async def reconcile(self, resource: CurveReplication, namespaces: Collection[str]) -> None:
        """Reconcile a CurveReplication once, and write the result or the error to its status.

        Args:
            namespaces: The namespaces of all replicated PVCs, in which no failover drill may run.
        """
        before = claims.status_of(resource)
        # The request may have been written long ago, while no controller was running. It is therefore dated from the
        # last change of the resource, so that it can expire instead of changing the role by surprise.
        if (request := before.request) and request.state == "New" and not request.started:
            before = with_request(before, request, started=resources.find_last_change(resource))
        try:
            status, problem = await self._reconcile(resource, before, namespaces)
        # The role, the phase and the PVCs stay as they were last known, because the guard acts on them.
        except CurveError as error:
            status = before.model_copy(update={"message": ""})
            problem = str(error)
            if (request := before.request) and request.is_running:
                started = request.started or int(self._clock.wall())
                status = with_request(status, request, message=problem, started=started)
                # A request that could not even begin fails, so that it cannot take effect by surprise later.
                if request.state == "New" and self._clock.wall() - started > requests.WAIT_SECONDS:
                    status = with_request(status, request, state="Failed", message=problem)
        await self._publish(resource, status, problem)

    async def _reconcile(
        self, resource: CurveReplication, before: SiteStatus, namespaces: Collection[str]
    ) -> tuple[SiteStatus, str]:
        """Return the new status, and the problem that makes the replication not ready, or ""."""
        spec = resource.settings
        site = await self._get_or_create(resource, before)
        observed = await self._observer.observe(spec, site, before)
        entries = assess_claims(spec, observed, before, is_primary=site.role == pb.ROLE_PRIMARY)
        status = SiteStatus(
            phase=phase_name(site.phase),
            message=site.message,
            role=role_name(site.role),
            last_sync_time=format_time(site.last_point.taken_ms) if site.HasField("last_point") else None,
            last_sync_bytes=site.last_point.uploaded_bytes,
            claims=await self._backups.add_backups(entries, site, before),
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
        status = status.model_copy(update={"ordinary_claims": list_ordinary_claims(status, observed)})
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
                status = await self._requests.advance(spec, site, status, request, observed)
            except (InvalidArgument, FailedPrecondition, PoolFull) as error:
                status = with_request(status, request, state="Failed", message=str(error))
        is_seeding = site.role == pb.ROLE_STANDBY and site.phase == pb.PHASE_SEEDING
        if is_seeding:
            # Until the first copy has arrived, it is normal for a PVC to lack its data, so only conflicts are problems.
            return status, problem or requests.describe_problems(status.claims, "Conflict")
        return status, problem or requests.describe_problems(status.claims) or describe_volume_problems(site)

    async def _get_or_create(self, resource: CurveReplication, before: SiteStatus) -> pb.Replication:
        """Return the service's replication for a resource, and create it if there is none."""
        name = resource.name
        spec = resource.settings
        try:
            site: pb.Replication = await self._rpc.Get(pb.ReplicationRef(name=name))
        except NotFound:
            # After a loss of the service's etcd, the initial role may be long out of date.
            role = pb.ROLE_PRIMARY if (before.role or spec.initial_role) == "Primary" else pb.ROLE_STANDBY
            standby = self._standby_spec(spec, await self._observer.observe(spec, pb.Replication(), before))
            site = await self._rpc.Apply(pb.ApplyRequest(name=name, role=role, standby=standby))
        if site.phase == pb.PHASE_DELETING:
            raise FailedPrecondition("an earlier replication of this name is still being deleted", todo=site.message)
        resources.check_owner(resource, site.standby.labels, self._installation)
        return site

    async def _protect_claims(self, status: SiteStatus, observed: Observed) -> None:
        """At a standby, mark the PVCs that wait, and free the volumes of deleted PVCs for their successors."""
        if status.role != "Standby":
            return
        for entry in status.claims:
            claim = observed.claims.get(entry.name)
            if claim and not entry.bound_to:
                # The guard never gives a marked PVC an empty volume, even if the CurveReplication is deleted.
                await resources.mark_waiting(self._kube, claim)
            # The *copy* is this site's volume for a replicated block PVC.
            copy = observed.copies.get(entry.name)
            volume = copy.persistent_volume if copy and entry.state == "Releasing" else None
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
        change = description.describe_group(site, entries, final_backups={}, cluster=observed.cluster)
        change.interval_seconds = spec.interval_seconds
        try:
            change.standby.CopyFrom(self._standby_spec(spec, observed))
        # A wrong class must not keep new PVCs from being replicated.
        finally:
            await self._rpc.Apply(change)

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
