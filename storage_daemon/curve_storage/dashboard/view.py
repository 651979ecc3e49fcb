"""The data that one user may see. This is the only place that separates tenants.

A *tenant* is a user who may see only the PVCs of some namespaces. A tenant's view is built by copying what is allowed,
so a new field of the state is hidden until it is added here. Error messages are replaced with a fixed text, because
they can name things that the tenant may not see.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from curve_storage.dashboard.activity import Entry
from curve_storage.dashboard.backend import Recovery, Scope
from curve_storage.dashboard.history import History
from curve_storage.dashboard.monitor import Monitor
from curve_storage.diagnosis.catalog import restrict
from curve_storage.diagnosis.causes import fold
from curve_storage.diagnosis.explain import explain
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import NO_BACKUP_STORE, Backup, ClusterState, StandbyCopy, Volume
from curve_storage.diagnosis.protection import Protection, assess_protection
from curve_storage.diagnosis.report import Explanation, Finding, Load, Rates
from curve_storage.errors import NotFound, PermissionDenied

_HIDDEN_REASON = "an administrator can see the cause"


@dataclass(frozen=True)
class View:
    """The part of the cluster's data that one user may see, from which all pages are rendered.

    `causes` are the `findings` grouped by root cause. `cluster` is None for a tenant, who sees only some namespaces.
    While the cluster does not answer, `state` keeps the last known lists (`Monitor.shown`), and `outage` says why.
    A tenant has no `recovery`, because a deleted PVC may be that of an earlier tenant of the namespace.
    """

    state: ClusterState
    outage: str
    rates: Rates
    findings: list[Finding]
    causes: list[Finding]
    activity: list[Entry]
    histories: Mapping[str, History]
    explain: Callable[[str], Explanation]
    get_protection: Callable[[], list[Protection]]
    cluster: Monitor | None
    recovery: Recovery | None = None

    @property
    def kubernetes(self) -> Kubernetes:
        return self.state.kubernetes or Kubernetes()

    def require_cluster(self) -> Monitor:
        if self.cluster is None:
            raise PermissionDenied(
                "you may see only the PVCs in your namespaces",
                todo="Ask an administrator for permission to read the CurveCluster and to list all PVCs",
            )
        return self.cluster

    def find_claim(self, name: str) -> Volume:
        """Return the PVC with this name. Raises the same NotFound whether it is missing or the user may not see it."""
        for volume in self.state.volumes:
            if volume.name == name:
                return volume
        raise NotFound("there is no such PVC", todo="It may have been deleted, or you may not have access to it")


def create_view(monitor: Monitor, scope: Scope, recovery: Recovery | None = None) -> View:
    """Return what a user may see: everything, or only what concerns the PVCs in their namespaces."""
    if scope.cluster:
        return View(
            state=monitor.shown,
            outage=monitor.outage,
            rates=monitor.rates,
            findings=monitor.findings,
            causes=monitor.causes,
            activity=list(monitor.activity),
            histories=monitor.claim_histories,
            explain=partial(explain, monitor.state, before=monitor.before, rates=monitor.rates),
            get_protection=monitor.get_protection,
            cluster=monitor,
            recovery=recovery,
        )
    # The empty namespace marks what belongs to the cluster as a whole, so no tenant may have it.
    namespaces = scope.namespaces - {""}
    state = _restrict_state(monitor.shown, namespaces)
    names = {volume.name for volume in state.volumes}
    loads = {name: load for name, load in monitor.rates.claims.items() if name in names}
    findings = restrict(monitor.findings, names)
    total = Load(
        iops=sum(load.iops for load in loads.values()),
        read_bytes=sum(load.read_bytes for load in loads.values()),
        write_bytes=sum(load.write_bytes for load in loads.values()),
    )
    return View(
        state=state,
        outage=monitor.outage and "the cluster does not answer",
        rates=Rates(seconds=monitor.rates.seconds, total=total, claims=loads),
        findings=findings,
        causes=fold(findings),
        activity=[entry for entry in monitor.activity if entry.namespace in namespaces],
        histories={name: history for name, history in monitor.claim_histories.items() if name in names},
        explain=partial(explain, monitor.state, before=monitor.before, rates=monitor.rates, namespaces=namespaces),
        get_protection=partial(assess_protection, state, is_stale=bool(monitor.outage)),
        cluster=None,
    )


def _hide_error[Failing: (Backup, StandbyCopy)](record: Failing) -> Failing:
    return replace(record, error=record.error and _HIDDEN_REASON)


def _restrict_state(state: ClusterState, namespaces: frozenset[str]) -> ClusterState:
    """Return a state with only the volumes, snapshots, backups and events of a tenant's namespaces."""
    # A PVC is named NAMESPACE/CLAIM, which can equal the FILESYSTEM/DIRECTORY of someone else's quota directory. Loads
    # and findings are looked up by name, so such a PVC is hidden too, rather than shown with the other's data.
    hidden = {volume.name for volume in state.volumes if not volume.belongs_to(namespaces)}
    volumes = [volume for volume in state.volumes if volume.name not in hidden]
    paths = {volume.path for volume in volumes if volume.path}
    series = {volume.backup_series for volume in volumes} - {""}
    ids = {volume.id for volume in volumes}
    kubernetes = state.kubernetes or Kubernetes()
    volume_snapshots = [snapshot for snapshot in kubernetes.snapshots if snapshot.namespace in namespaces]
    # A backup is visible if it belongs to the series of a visible volume, or to one of the tenant's VolumeSnapshots.
    backup_names = {snapshot.backup_name for snapshot in volume_snapshots}
    return ClusterState(
        time=state.time,
        volumes=volumes,
        snapshots=[snapshot for snapshot in state.snapshots if snapshot.path in paths],
        backups=[_hide_error(each) for each in state.backups if each.series in series or each.name in backup_names],
        standby_copies=[_hide_error(each) for each in state.standby_copies if each.volume_id in ids],
        unknown={part: why if why == NO_BACKUP_STORE else _HIDDEN_REASON for part, why in state.unknown.items()},
        kubernetes=Kubernetes(
            claims=[claim for claim in kubernetes.claims if claim.namespace in namespaces],
            events=[e for e in kubernetes.events if e.namespace in namespaces and e.kind == "PersistentVolumeClaim"],
            snapshots=volume_snapshots,
            databases=[database for database in kubernetes.databases if database.namespace in namespaces],
            unknown=dict.fromkeys(kubernetes.unknown, _HIDDEN_REASON),
        ),
    )
