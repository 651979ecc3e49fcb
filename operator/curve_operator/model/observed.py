"""What is there: the cluster's objects, its nodes, and the MDS's own view. Plain data, so that plans are pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any

import yaml

from curve_operator import names
from curve_operator.kube.termination_message import last_words
from curve_operator.model.daemon_config import TOKEN
from curve_operator.model.etcd_status import NO_ETCD, EtcdView
from curve_operator.model.placement import Existing, Node

Manifest = Mapping[str, Any]

RETURN = timedelta(minutes=1)
"""A node that is back has said by then which pods are ready; some it forgets (kubernetes/kubernetes#120256)."""


@dataclass(frozen=True)
class PoolView:
    """crowded: copysets in fewer zones than it wants; None: an older MDS does not say."""

    name: str
    replicas: int
    copysets: int
    copysets_healthy: int
    capacity: int
    used: int
    meta: bool = False
    crowded: int | None = None


@dataclass(frozen=True)
class ChunkserverView:
    """silent: it has missed beats, though not enough to count as offline. meta: a metaserver. capacity: bytes."""

    id: int
    address: str
    server: str
    zone: str
    physical_pool: str
    online: bool
    state: str  # normal, error, full, formatting
    format_percent: int
    disk_path: str
    version: str
    silent: bool = False
    meta: bool = False
    draining: bool = False
    copysets: int = 0
    capacity: int = 0

    @property
    def serving(self) -> bool:
        return self.online and not self.silent and self.state != "formatting"

    @property
    def takes_copies(self) -> bool:
        return self.serving and self.state == "normal" and not self.draining


@dataclass(frozen=True)
class MdsView:
    """The MDS's answers of one moment; `error` says why there are none. retired: ids, not in `chunkservers`.
    lost: its etcd is empty, and disks with data ask for theirs. store_volumes: paths of those of object servers."""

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
    volume_bytes: int = 0
    capacity: int = 0
    used: int = 0
    versions: tuple[str, ...] = ()
    level: int = 0
    next_level: int = 0
    level_note: str = ""
    filesystems: tuple[str, ...] = ()
    retired: frozenset[int] = frozenset()
    lost: bool = False
    store_volumes: tuple[str, ...] = ()

    def pool(self, name: str) -> PoolView | None:
        return next((item for item in self.pools if item.name == name), None)

    @property
    def known(self) -> bool:
        return not self.error


NO_MDS = MdsView(error="no MDS is ready yet")


@dataclass(frozen=True)
class FilesystemView:
    """A CurveFilesystem, as its own status has it. in_use: what its deletion would lose."""

    name: str
    in_use: str = ""
    deleting: bool = False


@dataclass(frozen=True)
class StoreView:
    """The PersistentVolume of an object server. leaving: its claim was deleted; stranded: and its driver is gone."""

    volume: str
    leaving: bool = False
    stranded: bool = False


@dataclass(frozen=True)
class OfResource:
    """What a round has seen of its own resource, of whatever kind."""

    resource: Manifest

    @property
    def deleting(self) -> bool:
        return bool(self.resource["metadata"].get("deletionTimestamp"))

    @property
    def finalizers(self) -> list[str]:
        return list(self.resource["metadata"].get("finalizers") or [])

    @property
    def status(self) -> dict[str, Any]:
        return dict(self.resource.get("status") or {})


@dataclass(frozen=True)
class Observed(OfResource):
    """objects: by (kind, name). persistent_volumes: of this cluster, but for `stores` (deletion only).
    answers: pod → why it is not ready, as it says itself.
    taken: (node, path) that another CurveCluster has → a sentence on it.
    claims: PersistentVolumeClaims of etcd's members, present and former. mds_view: of whatever cluster it is."""

    objects: Mapping[tuple[str, str], Manifest]
    pods: Sequence[Manifest] = ()
    nodes: Sequence[Node] = ()
    mds_view: MdsView = NO_MDS
    persistent_volumes: tuple[str, ...] = ()
    answers: Mapping[str, str] = field(default_factory=dict)
    taken: Mapping[tuple[str, str], str] = field(default_factory=dict)
    backup_claim: str = ""
    claims: tuple[str, ...] = ()
    filesystems: tuple[FilesystemView, ...] = ()
    stores: tuple[StoreView, ...] = ()
    etcd: EtcdView = NO_ETCD
    other_pods: Sequence[Manifest] = ()
    """All of the namespace, while the shared certificate waits for its end."""

    @property
    def created(self) -> datetime:
        return moment(self.resource["metadata"].get("creationTimestamp") or "1970-01-01T00:00:00Z")

    def get(self, kind: str, name: str) -> Manifest | None:
        return self.objects.get((kind, name))

    def workloads(self, component: str) -> list[Manifest]:
        return [
            item
            for (kind, _), item in sorted(self.objects.items())
            if kind == "StatefulSet" and component_of(item) == component
        ]

    def existing(self, role: str) -> list[Existing]:
        """Chunkservers or metaservers."""
        found = []
        for item in self.workloads(role):
            annotations = item["metadata"].get("annotations") or {}
            found.append(
                Existing(
                    item["metadata"]["name"],
                    annotations.get(names.ANNOTATION_NODE, ""),
                    annotations.get(names.ANNOTATION_PATH, ""),
                    annotations.get(names.ANNOTATION_ZONE, ""),
                    annotations.get(names.ANNOTATION_SERVER) or self._configured_server(item["metadata"]["name"]),
                    annotations.get(names.ANNOTATION_JOINS, ""),
                )
            )
        return found

    def etcd_token(self) -> str:
        """`--initial-cluster-token` of the members there are, which may be of an older release; "": there are none."""
        for item in self.workloads("etcd"):
            for container in item["spec"]["template"]["spec"]["containers"]:
                for flag in container.get("command") or ():
                    if flag.startswith(f"--{TOKEN}="):
                        return str(flag.partition("=")[2])
        return ""

    @property
    def ever_ran(self) -> bool:
        """It has daemons, or had them: what it keeps on the nodes must find its way back."""
        return bool(self.cluster_id) or any(kind == "StatefulSet" for kind, _ in self.objects)

    def remembered(self, role: str) -> list[Existing]:
        """As the status has them; none of a cluster that never ran: it only asked for its disks."""
        if not self.status.get("clusterId"):
            return []
        return [
            Existing(item["name"], item["node"], item["path"], *(item.get(k, "") for k in ("zone", "server", "joins")))
            for item in self.status.get("disks" if role == "chunkserver" else "metaservers") or []
        ]

    def etcd_nodes(self) -> dict[str, str]:
        """Member → the node that has its data, as its StatefulSet says."""
        notes = {item["metadata"]["name"]: item["metadata"].get("annotations") or {} for item in self.workloads("etcd")}
        return {name: each[names.ANNOTATION_NODE] for name, each in notes.items() if each.get(names.ANNOTATION_NODE)}

    def _configured_server(self, chunkserver: str) -> str:
        """As its configuration has it: older releases wrote no annotation."""
        return str(self.configuration(chunkserver, "chunkserver").get("server") or "")

    def configuration(self, daemon: str, role: str) -> dict[str, Any]:
        """What its ConfigMap has; empty when that is gone or not readable."""
        text = ((self.get("ConfigMap", daemon) or {}).get("data") or {}).get(f"{role}.yaml", "")
        try:
            config = yaml.load(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader))
        except yaml.YAMLError:
            return {}
        return config if isinstance(config, dict) else {}

    @property
    def cluster_id(self) -> str:
        """The one whose MDS had the pool, whatever it says now; empty: it never said any.

        Until there is a pool its last word counts: etcd may come up empty on wrong nodes, to be led to its data."""
        first, now = str(self.status.get("clusterId") or ""), self.mds_view.cluster_id
        return first or now if self.status.get("poolCreated") else now or first

    @property
    def another_cluster(self) -> str:
        """What is wrong when the MDS serves another cluster than it did; empty: nothing."""
        if self.mds_view.cluster_id in ("", self.cluster_id):
            return ""
        return (
            f"the MDS has metadata of cluster {self.mds_view.cluster_id}, and this is {self.cluster_id}: etcd came up "
            "without its data. Give its members their directories back, or restore a backup (curve metadata restore), "
            "and leave the chunkservers' disks as they are"
        )

    @property
    def mds(self) -> MdsView:
        """What the MDS says of this cluster: nothing while it serves another one."""
        return MdsView(error=self.another_cluster) if self.another_cluster else self.mds_view

    @property
    def store_volumes(self) -> set[str]:
        """Paths of the volumes that go with their CurveFilesystems, beside `stores`."""
        return {names.store_volume(item.name) for item in self.filesystems}.intersection(self.mds.store_volumes)

    def pods_of(self, daemon: str) -> list[Manifest]:
        return self._pods_by_daemon.get(daemon, [])

    @cached_property
    def _pods_by_daemon(self) -> dict[str, list[Manifest]]:
        found: dict[str, list[Manifest]] = {}
        for pod in self.pods:
            found.setdefault((pod["metadata"].get("labels") or {}).get(names.LABEL_DAEMON, ""), []).append(pod)
        return found

    def view_of(self, daemon: str) -> ChunkserverView | None:
        """The MDS's entry of a chunkserver or metaserver, found by the address of its pod: nothing else joins the two.

        A pod that has not registered yet may have the address of a dead daemon: `identities` knows for sure."""
        hosts = ((pod.get("status") or {}).get("podIP", "") for pod in self.pods_of(daemon))
        return next((self._views_by_host[host] for host in hosts if host in self._views_by_host), None)

    @cached_property
    def _views_by_host(self) -> dict[str, ChunkserverView]:
        """An entry loses its address only to one with the same port: of several, the one that is heard counts."""
        views = sorted((item for item in self.mds.chunkservers if item.address), key=lambda item: not item.silent)
        return {item.address.rsplit(":", 1)[0]: item for item in views}

    @cached_property
    def nodes_by_name(self) -> dict[str, Node]:
        return {node.name: node for node in self.nodes}

    def unseen(self, pods: Sequence[Manifest], now: datetime) -> str:
        """Why nobody knows whether any of a workload's pods runs; empty: it is known of one at least.

        Kubernetes calls every pod of a node that does not answer not ready, until some seconds after its return. The
        containers keep what the node said last."""
        why = ""
        for pod in pods:
            name, on = pod["metadata"]["name"], (pod.get("spec") or {}).get("nodeName")
            node = self.nodes_by_name.get(str(on))
            if not on or ready_since(pod):
                return ""
            if node is None or not node.ready:
                why = f"node {on} is not ready, so nobody knows whether {name} runs"
            elif node.ready_since and now - node.ready_since < RETURN and containers_ready(pod):
                why = f"node {on} has yet to say whether {name} runs"
            else:
                return ""
        return why


def moment(text: str) -> datetime:
    """A time as Kubernetes writes it."""
    return datetime.fromisoformat(text.replace("Z", "+00:00"))


def component_of(item: Manifest) -> str:
    return str((item["metadata"].get("labels") or {}).get(names.LABEL_COMPONENT, ""))


def host_path(workload: Manifest) -> tuple[str, str] | None:
    """(node, directory or device) that a daemon keeps its data in; None for one that has none on a node."""
    annotations = workload["metadata"].get("annotations") or {}
    node, path = annotations.get(names.ANNOTATION_NODE, ""), annotations.get(names.ANNOTATION_PATH, "")
    if node and not path:  # a member of etcd
        volumes = ((workload["spec"].get("template") or {}).get("spec") or {}).get("volumes") or []
        path = next((item["hostPath"]["path"] for item in volumes if item["name"] == "data" and "hostPath" in item), "")
    return (node, path) if node and path else None


def ready_replicas(workload: Manifest | None) -> int:
    """Ready pods of the present generation; a StatefulSet whose controller has not seen the change counts as it was."""
    return int(((workload or {}).get("status") or {}).get("readyReplicas") or 0)


def settled(workload: Manifest) -> bool:
    """All pods are of the newest template and ready."""
    status = workload.get("status") or {}
    wanted = int((workload.get("spec") or {}).get("replicas", 1))
    return (
        int(status.get("observedGeneration") or 0) >= int(workload["metadata"].get("generation") or 0)
        and int(status.get("updatedReplicas") or 0) == wanted
        and int(status.get("readyReplicas") or 0) == wanted
        and status.get("currentRevision") == status.get("updateRevision")
    )


def restarting(workload: Manifest) -> bool:
    """Its pods are on their way to a newer template; not merely down."""
    status = workload.get("status") or {}
    return bool(status.get("currentRevision")) and (
        status.get("currentRevision") != status.get("updateRevision")
        or int(status.get("observedGeneration") or 0) < int(workload["metadata"].get("generation") or 0)
    )


def left_behind(pod: Manifest, workload: Manifest) -> bool:
    """It is not ready, and not of the workload's newest template."""
    status, metadata = workload.get("status") or {}, pod["metadata"]
    revision = (metadata.get("labels") or {}).get("controller-revision-hash")
    return (
        int(status.get("observedGeneration") or 0) >= int(workload["metadata"].get("generation") or 0)
        and bool(revision and status.get("updateRevision"))
        and revision != status["updateRevision"]
        and not metadata.get("deletionTimestamp")
        and ready_since(pod) is None
    )


def ready_since(item: Manifest) -> datetime | None:
    """When the pod or node became ready; None while it is not."""
    for condition in (item.get("status") or {}).get("conditions") or []:
        if (
            condition.get("type") == "Ready"
            and condition.get("status") == "True"
            and condition.get("lastTransitionTime")
        ):
            return moment(str(condition["lastTransitionTime"]))
    return None


def is_up(pod: Manifest) -> bool:
    """Ready, and not on its way out."""
    return ready_since(pod) is not None and not pod["metadata"].get("deletionTimestamp")


def containers_ready(pod: Manifest) -> bool:
    """As its node has said last."""
    conditions = (pod.get("status") or {}).get("conditions") or []
    return any(item.get("type") == "ContainersReady" and item.get("status") == "True" for item in conditions)


def trouble(pod: Manifest) -> str:
    """Why a pod is not ready, in the words of whoever refused: daemon, scheduler or kubelet."""
    status = pod.get("status") or {}
    for container in [*(status.get("initContainerStatuses") or []), *(status.get("containerStatuses") or [])]:
        state = container.get("state") or {}
        ended = state.get("terminated") or (container.get("lastState") or {}).get("terminated") or {}
        waiting = state.get("waiting") or {}
        killed = int(ended.get("exitCode") or 0) > 128  # by a signal: its log does not say why
        message = "" if killed else last_words(str(ended.get("message") or ""))
        if message and not container.get("ready"):
            return message
        if ended and ended.get("exitCode") and not container.get("ready"):
            return f"container {container['name']} ended with {ended.get('reason', 'Error')} {ended['exitCode']}"
        if waiting.get("reason") not in (None, "ContainerCreating", "PodInitializing"):
            text = str(waiting.get("message") or "")
            return f"container {container['name']}: {waiting['reason']}{': ' + text if text else ''}"
    for condition in status.get("conditions") or []:
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            return f"not scheduled: {condition.get('message', condition.get('reason', ''))}"
    return ""
