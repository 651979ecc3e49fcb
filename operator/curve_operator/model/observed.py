"""The observed state of a cluster: its Kubernetes objects, the nodes, and what the MDS and etcd report.

This is plain data, so that planning needs no I/O. The module also has helpers that interpret pods and workloads.

A *view* is what the MDS, etcd or a service reports about something. A *workload* is a StatefulSet or a Deployment. Each
chunkserver, metaserver and etcd member has a StatefulSet of its own, whose name is that of the *daemon*.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any

import yaml

from curve_kube.objects import core
from curve_kube.objects.core import ConfigMap
from curve_kube.objects.custom import CustomResource
from curve_kube.objects.meta import KubeObject, find_condition, is_true
from curve_kube.objects.pods import ContainerStatus, Pod
from curve_kube.objects.scheduling import VolumeAffinity
from curve_kube.objects.workloads import StatefulSet, Workload
from curve_operator import names
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.stored_status import read_status
from curve_operator.kube.termination_message import extract_exit_cause
from curve_operator.model.daemon_config import ETCD_TOKEN_FLAG
from curve_operator.model.earlier_data import NodeSurvey
from curve_operator.model.etcd_status import NO_ETCD, EtcdView
from curve_operator.model.obstacles import Obstacle
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.model.placement import ExistingDaemon, Node
from curve_operator.model.replacement import NO_CREDENTIALS_VIEW, CredentialSettings, CredentialsView
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool, local_pool_name
from curve_storage.system.network import host_of

NODE_RECOVERY_GRACE = timedelta(minutes=1)
"""The time within which a recovered node reports its pods' readiness.

Some pods stay marked as not ready even after that (kubernetes/kubernetes#120256).
"""


@dataclass(frozen=True)
class PoolView:
    """A pool as reported by the MDS.

    Attributes:
        crowded: The number of copysets that span fewer zones than required.
        volumes: The number of its volumes, including deleted ones that still have data or snapshots.
        allocated: The bytes in its segments.
        is_used_known: False if none of its disks has reported. `used` is then 0.
    """

    name: str
    replicas: int
    copysets: int
    copysets_healthy: int
    capacity: int
    used: int
    crowded: int = 0
    volumes: int = 0
    volumes_attached: int = 0
    allocated: int = 0
    is_used_known: bool = True


@dataclass(frozen=True)
class ChunkserverView:
    """A chunkserver or metaserver as reported by the MDS.

    Attributes:
        missed_heartbeats: Whether it has missed heartbeats, even if not yet enough to count as offline.
        meta: Whether it is a metaserver.
        capacity: The capacity in bytes.
        server: The name of its node, or a made-up name if its zone is simulated or its disk is a PVC.
        copysets: The number of copysets of which it holds a replica.
    """

    id: int
    address: str
    server: str
    zone: str
    pool: str
    online: bool
    # One of "normal", "error", "full" and "formatting".
    state: str
    format_percent: int
    missed_heartbeats: bool = False
    meta: bool = False
    draining: bool = False
    copysets: int = 0
    capacity: int = 0

    @property
    def serving(self) -> bool:
        return self.online and not self.missed_heartbeats and self.state != "formatting"

    @property
    def is_unavailable(self) -> bool:
        return not self.serving or self.state == "error"

    @property
    def accepts_replicas(self) -> bool:
        return self.serving and self.state == "normal" and not self.draining


@dataclass(frozen=True)
class MdsView:
    """The status that the MDS reports at one point in time.

    Attributes:
        error: Why the status is unknown. Empty if it is known.
        reasons: The problems that explain `health`.
        level: The cluster's feature level.
        retired: The IDs of retired daemons, which `chunkservers` omits.
        lost: Whether etcd has no pool although disks with data are trying to register.
        store_volumes: The paths of the object servers' volumes.
        rescued: Whether a rescue may have lost writes, and has not been accepted.
    """

    error: str = ""
    cluster_id: str = ""
    health: str = ""
    reasons: tuple[str, ...] = ()
    leader: str = ""
    pools: tuple[PoolView, ...] = ()
    chunkservers: tuple[ChunkserverView, ...] = ()
    copysets: int = 0
    copysets_healthy: int = 0
    copysets_available: int = 0
    volumes: int = 0
    volume_names: tuple[str, ...] = ()
    versions: tuple[str, ...] = ()
    level: int = 0
    filesystems: tuple[str, ...] = ()
    retired: frozenset[int] = frozenset()
    lost: bool = False
    store_volumes: tuple[str, ...] = ()
    rescued: bool = False

    def pool(self, name: str) -> PoolView | None:
        return next((item for item in self.pools if item.name == name), None)

    def is_otherwise_healthy(self, pool: str) -> bool:
        """Return whether every unhealthy copyset of a pool can be explained by the daemons that are unavailable.

        This compares only numbers. Each unavailable daemon explains as many unhealthy copysets as it has replicas.
        """
        lacking = sum(each.copysets - each.copysets_healthy for each in self.pools if each.name == pool)
        return lacking <= sum(view.copysets for view in self.chunkservers if view.pool == pool and view.is_unavailable)

    @property
    def unhealthy_replicated_copysets(self) -> int:
        """The number of unhealthy copysets outside local pools."""
        lacking = {each.name: each.copysets - each.copysets_healthy for each in self.pools}
        local = sum(count for name, count in lacking.items() if is_local_pool(name))
        # The MDS counts the totals and the pools at different moments, so take the worse of the two.
        return max(self.copysets - self.copysets_healthy, sum(lacking.values())) - local

    @property
    def known(self) -> bool:
        return not self.error


NO_MDS = MdsView(error="no MDS is ready yet")


@dataclass(frozen=True)
class FilesystemView:
    """A summary of a CurveFilesystem, taken from its status. `in_use` describes what its deletion would lose."""

    name: str
    in_use: str = ""
    deleting: bool = False


@dataclass(frozen=True)
class BackupView:
    """What the snapshotclone service reports about the metadata backups.

    Attributes:
        last: The time of the newest one, or "".
        error: Why the latest attempts have failed, or "".
        unknown: Why the service could not be asked, or "".
    """

    last: str = ""
    error: str = ""
    unknown: str = ""


NO_BACKUP_VIEW = BackupView(unknown="the snapshotclone service or the MDS is not ready")


@dataclass(frozen=True)
class ObservedResource:
    """The resource that is being reconciled, with accessors that apply to every kind."""

    resource: CustomResource

    @property
    def deleting(self) -> bool:
        return self.resource.is_deleting

    @property
    def finalizers(self) -> tuple[str, ...]:
        return self.resource.metadata.finalizers


@dataclass(frozen=True)
class ObservedCluster(ObservedResource):
    """Everything that one reconcile observed about a cluster.

    Attributes:
        objects: The cluster's Kubernetes objects, except its pods and PVCs.
        mds_view: The MDS's status, even if it serves another cluster. Most callers should use `mds`.
        persistent_volumes: The PersistentVolumes in this cluster. Read only during a deletion.
        readiness_errors: The reply of /readyz for each unready MDS pod.
        path_conflicts: A message for each requested (node, path) that belongs to another cluster.
        service_members: The snapshotclone pods in that service's election, or None if they are unknown. Read only
            while there are `stranded_pods`.
        claims: The PVCs of the daemons, including former etcd members, except those being deleted.
        self_hosted_claims: The cluster's PVCs whose volumes are stored in the cluster itself.
        volume_affinities: The nodes that can use each of the daemons' bound PVCs.
        refusals: The StatefulSets about to restart whose new pods would be refused, or whose image is unchecked.
        surveys: What each Job has found of earlier clusters on its node. None once the cluster has had daemons.
    """

    objects: OwnedObjects
    pods: Sequence[Pod] = ()
    nodes: Sequence[Node] = ()
    mds_view: MdsView = NO_MDS
    persistent_volumes: tuple[str, ...] = ()
    readiness_errors: Mapping[str, str] = field(default_factory=dict)
    path_conflicts: Mapping[tuple[str, str], str] = field(default_factory=dict)
    backups: BackupView = NO_BACKUP_VIEW
    service_members: frozenset[str] | None = None
    claims: tuple[str, ...] = ()
    self_hosted_claims: frozenset[str] = frozenset()
    volume_affinities: Mapping[str, VolumeAffinity] = field(default_factory=dict)
    refusals: Mapping[str, Obstacle] = field(default_factory=dict)
    surveys: Mapping[str, NodeSurvey] | None = None
    filesystems: tuple[FilesystemView, ...] = ()
    etcd: EtcdView = NO_ETCD
    credentials: CredentialsView = NO_CREDENTIALS_VIEW

    @cached_property
    def status(self) -> ClusterStatus:
        """The status that the previous reconcile has stored."""
        return read_status(ClusterStatus, self.resource.status)

    @property
    def created(self) -> datetime:
        return parse_time(self.resource.metadata.creation_timestamp or "1970-01-01T00:00:00Z")

    def get[K: KubeObject](self, kind: type[K], name: str) -> K | None:
        return self.objects.get(kind, name)

    def workloads(self, component: str) -> list[StatefulSet]:
        return [item for item in self.objects.of_kind(StatefulSet) if component_of(item) == component]

    def existing(self, component: str) -> list[ExistingDaemon]:
        """Return the chunkservers or metaservers that have a StatefulSet."""
        found = []
        for item in self.workloads(component):
            annotations = item.metadata.annotations
            node = annotations.get(names.ANNOTATION_NODE, "")
            pool = item.metadata.labels.get(names.LABEL_POOL) or _default_pool(component)
            found.append(
                ExistingDaemon(
                    item.name,
                    node,
                    annotations.get(names.ANNOTATION_PATH, ""),
                    annotations.get(names.ANNOTATION_ZONE, ""),
                    annotations.get(names.ANNOTATION_SERVER, ""),
                    annotations.get(names.ANNOTATION_TARGET_ZONE, ""),
                    local_pool_name(pool, node) if is_local(item) else pool,
                )
            )
        return found

    def etcd_token(self) -> str:
        """Return the `--initial-cluster-token` of the existing members, or "" if there are none.

        A new token contains the resource's UID, which changes if the resource is restored from a backup. The existing
        members' token is therefore read from their command line, and not derived again.
        """
        for item in self.workloads("etcd"):
            for container in item.spec.template.spec.containers:
                for flag in container.command:
                    if flag.startswith(f"--{ETCD_TOKEN_FLAG}="):
                        return flag.partition("=")[2]
        return ""

    @property
    def ever_ran(self) -> bool:
        """Whether the cluster has or had daemons, and so may have data on the nodes that it must keep using."""
        return bool(self.cluster_id or self.objects.of_kind(StatefulSet))

    def recorded_in_status(self, component: str) -> list[ExistingDaemon]:
        """Return the chunkservers or metaservers that the status lists.

        The result is empty for a cluster that never ran, because its status lists only requested disks.
        """
        if not self.status.cluster_id:
            return []
        disks = self.status.disks if component == "chunkserver" else self.status.metaservers
        return [
            ExistingDaemon(
                name=disk.name,
                node=disk.node,
                path=disk.path,
                zone=disk.zone,
                server=disk.server,
                target_zone=disk.target_zone,
                pool=disk.pool or _default_pool(component),
            )
            for disk in disks
        ]

    def etcd_nodes(self) -> dict[str, str]:
        """Return the node that holds each etcd member's data, according to its StatefulSet."""
        return {item.name: node for item in self.workloads("etcd") if (node := data_node(item))}

    def configuration(self, daemon: str, component: str) -> dict[str, Any]:
        """Return the daemon's configuration from its ConfigMap, or an empty dict if it is missing or malformed."""
        config_map = self.get(ConfigMap, daemon)
        text = config_map.data.get(f"{component}.yaml", "") if config_map else ""
        try:
            config = yaml.load(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        except yaml.YAMLError:
            return {}
        return config if isinstance(config, dict) else {}

    @property
    def cluster_id(self) -> str:
        """The cluster's ID, or "" if the MDS has never reported one.

        An MDS that starts with an empty etcd creates a new ID, so a change shows that etcd has lost its data. Once the
        pool exists, the ID in the status is therefore final. Until then the latest ID from the MDS wins, because etcd
        may start empty on the wrong nodes before it is pointed to its data.
        """
        recorded = self.status.cluster_id
        reported = self.mds_view.cluster_id
        if self.status.pool_created:
            return recorded or reported
        return reported or recorded

    @property
    def cluster_id_mismatch(self) -> str:
        """An error message if the MDS reports a different cluster ID than before, otherwise ""."""
        if self.mds_view.cluster_id in ("", self.cluster_id):
            return ""
        return (
            f"the MDS has metadata of cluster {self.mds_view.cluster_id}, but this is cluster {self.cluster_id}: "
            "etcd started without its data. Give its members their directories back, or restore a backup (curve "
            "metadata restore), and leave the chunkservers' disks as they are"
        )

    @property
    def mds(self) -> MdsView:
        """The MDS's status, or only an error if the MDS serves another cluster."""
        return MdsView(error=self.cluster_id_mismatch) if self.cluster_id_mismatch else self.mds_view

    @property
    def store_volumes(self) -> set[str]:
        """The paths of the object store volumes that are deleted together with their CurveFilesystems."""
        # The volume of a file system's first store is named after it. Those of added stores have that path with a
        # suffix ".NUMBER", which `parse_added_store` splits off.
        first = {names.store_volume(item.name) for item in self.filesystems}
        return {path for path in self.mds.store_volumes if names.parse_added_store(path)[0] in first}

    def compromised_nodes(self, credentials: CredentialSettings) -> frozenset[str]:
        """Return the names of the nodes that the spec lists as compromised, or that are marked as such."""
        return credentials.compromised_nodes | self._marked_as_compromised

    @cached_property
    def _marked_as_compromised(self) -> frozenset[str]:
        return frozenset(node.name for node in self.nodes if node.is_compromised)

    def stranded_pods(self, component: str) -> list[Pod]:
        """Return the pods of a component that cannot finish terminating, because their node is not ready."""
        failed = {node.name for node in self.nodes if not node.ready}
        return [
            pod
            for pod in self.pods
            if component_of(pod) == component and pod.is_deleting and pod.spec.node_name in failed
        ]

    def pods_of(self, daemon: str) -> list[Pod]:
        return self._pods_by_daemon.get(daemon, [])

    @cached_property
    def _pods_by_daemon(self) -> dict[str, list[Pod]]:
        found: dict[str, list[Pod]] = {}
        for pod in self.pods:
            found.setdefault(pod.metadata.labels.get(names.LABEL_DAEMON, ""), []).append(pod)
        return found

    def view_of(self, daemon: str) -> ChunkserverView | None:
        """Return what the MDS reports about a chunkserver or metaserver, matched by the IP address of its pod.

        A pod that has not registered yet may have the address of a dead daemon. Use `daemon_ids` for a reliable match.
        """
        hosts = (pod.status.pod_ip for pod in self.pods_of(daemon))
        return next((self._views_by_host[host] for host in hosts if host in self._views_by_host), None)

    @cached_property
    def _views_by_host(self) -> dict[str, ChunkserverView]:
        """The chunkservers and metaservers that the MDS reports, by IP address.

        The MDS reassigns an address only if the port matches too, so entries can share an IP address. The one that
        sends heartbeats wins.
        """
        views = sorted(
            (item for item in self.mds.chunkservers if item.address), key=lambda item: not item.missed_heartbeats
        )
        return {host_of(item.address): item for item in views}

    @cached_property
    def nodes_by_name(self) -> dict[str, Node]:
        return {node.name: node for node in self.nodes}

    def unknown_state_reason(self, pods: Sequence[Pod], now: datetime) -> str:
        """Return why it is unknown whether a daemon's pods are running, or "" if the state of at least one is known.

        Kubernetes marks all pods of an unreachable node as not ready, until some seconds after the node returns. The
        container statuses keep what the node last reported.

        A rollout updates a daemon that is down at once. It must not do so to one that only appears to be down.
        """
        reason = ""
        for pod in pods:
            node_name = pod.spec.node_name
            if not node_name or ready_since(pod):
                return ""
            node = self.nodes_by_name.get(node_name)
            if node is None or not node.ready:
                reason = f"node {node_name} is not ready, so it is unknown whether {pod.name} is running"
            # The node has just returned, and the containers were ready when it last reported. The pod's own condition
            # probably has not caught up yet.
            elif node.ready_since and now - node.ready_since < NODE_RECOVERY_GRACE and containers_ready(pod):
                reason = f"node {node_name} has not yet reported whether {pod.name} is running"
            else:
                return ""
        return reason


def _default_pool(component: str) -> str:
    return DEFAULT_POOL if component == "chunkserver" else names.META_POOL


def parse_time(text: str) -> datetime:
    """Parse a Kubernetes timestamp."""
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def component_of(item: KubeObject) -> str:
    return item.metadata.labels.get(names.LABEL_COMPONENT, "")


def named_port(pod: Pod, name: str) -> int:
    """Return the number of a pod's port, or 0 if it has none of that name."""
    ports = (port for container in pod.spec.containers for port in container.ports)
    return next((port.container_port for port in ports if port.name == name), 0)


def is_local(item: Pod | StatefulSet) -> bool:
    """Return whether a pod or StatefulSet is that of a chunkserver in a local pool."""
    return names.LABEL_LOCAL in item.metadata.labels


def host_path(workload: StatefulSet) -> tuple[str, str] | None:
    """Return the node and the directory or device of a daemon's data, or None if it has no data on a node."""
    node = data_node(workload)
    path = workload.metadata.annotations.get(names.ANNOTATION_PATH, "")
    # etcd members have no path annotation.
    if node and not path:
        volumes = workload.spec.template.spec.volumes
        path = next((volume.host_path.path for volume in volumes if volume.name == "data" and volume.host_path), "")
    return (node, path) if node and path else None


def data_node(workload: StatefulSet | None) -> str:
    """Return the node that holds a daemon's data, or "" if the data is on a PVC or there is no StatefulSet."""
    return workload.metadata.annotations.get(names.ANNOTATION_NODE, "") if workload else ""


def ready_replicas(workload: Workload | None) -> int:
    """Return the workload's `readyReplicas`, which does not yet reflect a change that its controller has not seen."""
    return workload.status.ready_replicas if workload else 0


def _has_current_status(workload: Workload) -> bool:
    """Return whether the workload's controller has seen its latest spec."""
    return workload.status.observed_generation >= workload.metadata.generation


def is_rolled_out(workload: Workload) -> bool:
    """Return whether all pods of the workload are ready and use its latest template."""
    status = workload.status
    return (
        _has_current_status(workload)
        and status.updated_replicas == workload.spec.replicas
        and status.ready_replicas == workload.spec.replicas
        and status.current_revision == status.update_revision
    )


def is_restarting(workload: Workload) -> bool:
    """Return whether the workload is rolling out a new template, as opposed to merely being down."""
    status = workload.status
    if not status.current_revision:
        return False
    return status.current_revision != status.update_revision or not _has_current_status(workload)


def creation_failure(workload: Workload | None) -> str:
    """Return why the API server refuses a Deployment's new pods, or "". No pod exists that could show this."""
    failure = find_condition(workload.status.conditions, "ReplicaFailure") if workload else None
    return failure.message if failure else ""


def is_stuck_on_old_revision(pod: Pod, workload: Workload) -> bool:
    """Return whether the pod is not ready and does not use the workload's latest template.

    A StatefulSet's rolling update waits for such a pod to become ready, so the operator must delete it.
    """
    revision = pod.metadata.labels.get("controller-revision-hash")
    latest = workload.status.update_revision
    if not revision or not latest or not _has_current_status(workload):
        return False
    return revision != latest and not pod.is_deleting and ready_since(pod) is None


def ready_since(item: Pod | core.Node) -> datetime | None:
    """Return when the pod or node became ready, or None if it is not ready."""
    condition = find_condition(item.status.conditions, "Ready")
    if condition is None or condition.status != "True" or not condition.last_transition_time:
        return None
    return parse_time(condition.last_transition_time)


def is_up(pod: Pod) -> bool:
    """Return whether the pod is ready and not terminating."""
    return ready_since(pod) is not None and not pod.is_deleting


def containers_ready(pod: Pod) -> bool:
    """Return whether the pod's containers were ready when its node last reported."""
    return is_true(pod.status.conditions, "ContainersReady")


def pod_failure(pod: Pod) -> str:
    """Return why a pod is failing, as reported by the daemon, the kubelet or the scheduler, or "" if unknown."""
    for container in (*pod.status.init_container_statuses, *pod.status.container_statuses):
        if failure := _container_failure(container):
            return failure
    scheduled = find_condition(pod.status.conditions, "PodScheduled")
    if scheduled is not None and scheduled.status == "False":
        return f"not scheduled: {scheduled.message or scheduled.reason}"
    return ""


def _container_failure(container: ContainerStatus) -> str:
    """Return why a container has exited or cannot start, or "" if it is ready or is starting normally."""
    ended = container.state.terminated or container.last_state.terminated
    if ended is not None and not container.ready:
        # The log of a container that a signal killed does not show the cause.
        was_killed = ended.exit_code > 128
        if not was_killed and (cause := extract_exit_cause(ended.message)):
            return cause
        if ended.exit_code:
            return f"container {container.name} exited with {ended.reason or 'Error'} {ended.exit_code}"
    waiting = container.state.waiting
    if waiting is None or waiting.reason in ("", "ContainerCreating", "PodInitializing"):
        return ""
    details = f": {waiting.message}" if waiting.message else ""
    return f"container {container.name}: {waiting.reason}{details}"
