"""Carry out a promotion, a demotion or a failover drill that a user has put into the status of a CurveReplication.

Such a *request* goes from New through Preparing (its preconditions are checked) and Applied (the snapshotclone service
is changing the role) to Done or Failed. Each round of the controller takes one step, which `requests` decides, and
stores the result in the status. `site` is the service's record of the replication.

A *drill* makes test copies of the standby's PVCs in another namespace, and changes no role. `observed.find_directory`
returns the quota directory of a shared PVC that can be backed up, and "" for any other PVC.
"""

from curve_csi.block.backend import BlockBackend
from curve_csi.replication import description, requests
from curve_csi.replication.claims import Observed
from curve_csi.replication.drills import Drills
from curve_csi.snapshots.claims import labels_of
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import ReplicationSpec
from curve_kube.objects.pods import Pod
from curve_kube.replication import Request, SiteStatus
from curve_storage.client.backups import to_exception
from curve_storage.client.replications import role_name
from curve_storage.clock import Clock
from curve_storage.errors import FailedPrecondition
from curve_storage.proto import backups_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import NAMESPACE_UID_LABEL

log = logs.get("curve_csi.replication")


def with_request(status: SiteStatus, request: Request, **changes: object) -> SiteStatus:
    return status.model_copy(update={"request": request.model_copy(update=changes)})


class RequestRunner:
    """Takes the steps of requests. It keeps no state, so a request continues after a restart."""

    def __init__(self, kube: KubeClient, backend: BlockBackend, drills: Drills, clock: Clock) -> None:
        self._kube = kube
        self._backend = backend
        self._rpc = backend.backups.replications
        self._drills = drills
        self._clock = clock

    async def advance(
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
            return with_request(status, request, state="Preparing", started=now, force_token=token, message="")
        namespace = spec.claims.namespace
        pods = await self._find_pods(namespace, observed) if request.action == "Demote" else {}
        step, reason = requests.decide(request, site, status.claims, pods, self._clock.wall())
        if step != "act":
            state = {"wait": request.state, "finish": "Done", "fail": "Failed"}[step]
            return with_request(status, request, state=state, message=reason)
        if request.action == "Drill":
            if all(each.namespace != request.namespace for each in status.drills):
                drill = await self._drills.start(request.namespace, site, status.claims)
                status = status.model_copy(update={"drills": [*status.drills, drill]})
            return with_request(status, request, state="Done", message="")
        if request.action == "Demote":
            # Shared PVCs travel as backups, so the role changes only after each has a complete one.
            backups = await self._back_up_shared(namespace, site, status, request, observed)
            request = request.model_copy(update={"backups": {name: each.id for name, each in backups.items()}})
            for name, each in backups.items():
                if each.state != backups_pb2.STATE_DONE:
                    progress = f"backing up the shared PVC {name}: {each.error.what or f'{each.percent}%'}"
                    return with_request(status, request, message=progress)
            # Tell the other site of the backups now, which is impossible once the demotion has begun.
            if not request.force:
                await self._rpc.Apply(
                    description.describe_group(site, status.claims, request.backups, observed.cluster)
                )
        role = requests.ROLES[request.action]
        await self._rpc.Apply(pb.ApplyRequest(name=site.name, role=role, force=request.force_token))
        log.info("changing the role of a replication", replication=site.name, role=role_name(role), force=request.force)
        return with_request(status, request, state="Applied", message="")

    async def _find_pods(self, namespace: str, observed: Observed) -> dict[str, str]:
        """Return a pod for each PVC in use. A finished pod counts for a shared PVC, which it may just have changed."""
        found = {}
        # The list is strict, because a demotion begins as soon as no pod seems to use a PVC.
        async for pod in self._kube.list(Pod, namespace, strict=True):
            for name in pod.claim_names:
                # Only a bound PVC is in `csi_volumes`.
                if name in observed.csi_volumes and (not pod.has_ended or observed.find_directory(name)):
                    found[name] = pod.name
        return found

    async def _back_up_shared(
        self, namespace: str, site: pb.Replication, status: SiteStatus, request: Request, observed: Observed
    ) -> dict[str, backups_pb2.Backup]:
        """Start or find a demotion's backups of the shared PVCs, and return them by the name of the PVC."""
        names = [each.name for each in status.claims if each.shared and observed.find_directory(each.name)]
        # In a planned move, the other site will restore these backups. If it has taken over already, they only
        # preserve the abandoned files, and are named `diverged-...` instead of `final-...`.
        is_final = not request.force and site.peer_role != pb.ROLE_PRIMARY
        return {name: await self._back_up(namespace, name, request, observed, is_final=is_final) for name in names}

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
                directory=observed.find_directory(name), name=f"{kind}-{request.id}", ignore_limit=True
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
