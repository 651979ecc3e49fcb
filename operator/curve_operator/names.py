"""Names, labels and annotations of the objects that the operator creates.

All names are deterministic: the same resource always produces the same names.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence

from curve_kube import selectors
from curve_kube.selectors import Selector
from curve_storage.model.pool_names import DEFAULT_META_POOL

GROUP = "operator.curve.io"
VERSION = "v1"
API = f"{GROUP}/{VERSION}"
KIND = "CurveCluster"
PLURAL = "curveclusters"
FILESYSTEM_KIND = "CurveFilesystem"
REPLICATION_KIND = "CurveReplication"
SCHEDULE_KIND = "CurveSnapshotSchedule"
ANNOTATION_RUN_NOW = f"{GROUP}/run-now"
"""On a CurveSnapshotSchedule, each new value of this annotation starts a run."""
ANNOTATION_COMPANION = f"{GROUP}/companion-class"
"""On a VolumeSnapshotClass, this names the class that its schedules use for the PVCs of another driver."""
ANNOTATION_DEFAULT_FOR = f"{GROUP}/default-for"
"""On a backup class, this is the NAMESPACE/NAME of the CurveCluster whose default schedules use it."""
LABEL_DEFAULT_SCHEDULE = f"{GROUP}/default-schedule"
"""On a default schedule, this repeats its name. A copy under another name is thus an ordinary schedule."""
LABEL_BACKUP = f"{GROUP}/backup"
"""On a namespace or a PVC, "false" opts out of the default schedule."""
SNAPSHOT_API = "snapshot.storage.k8s.io/v1"
FIELD_MANAGER = "curve-operator"
FINALIZER = f"{GROUP}/cluster-protection"
FILESYSTEM_FINALIZER = f"{GROUP}/filesystem-protection"

APPLICATION = "curve"
STORE_APPLICATION = "curve-objectserver"
"""The `app.kubernetes.io/name` label of object servers.

It differs from that of the cluster's daemons, so that deleting a cluster's objects does not select them.
"""
OBJECT_SERVER = "objectserver"
NO_BACKUP_TARGET = "NoBackupTarget"
"""The reason of the condition BackedUp without `spec.backup`. That is a choice, so it does not degrade the cluster."""
FS_WORKER = "fs-worker"
DASHBOARD = "dashboard"
DASHBOARD_PORT = 8080
DASHBOARD_AUDIENCE = "curve-dashboard"
"""The audience of ServiceAccount tokens that the dashboard accepts and the API server does not."""
ETCD_CLIENT = "etcd-client"
"""The component name of the certificate with which the MDS and the operator connect to etcd."""
LOCAL_CHUNKSERVER = "local-chunkserver"
"""The component name of the PodDisruptionBudget for the chunkservers of local pools."""
META_POOL = DEFAULT_META_POOL
STORE_DIRECTORY = "/object-stores"
"""The MDS directory of the object store volumes. The CSI driver's volumes are in /csi."""

LABEL_NAME = "app.kubernetes.io/name"
LABEL_COMPONENT = "app.kubernetes.io/component"
LABEL_INSTANCE = "app.kubernetes.io/instance"
LABEL_MANAGED_BY = "app.kubernetes.io/managed-by"
LABEL_DAEMON = f"{GROUP}/daemon"
"""On a pod, the name of the daemon that it runs."""
LABEL_CLUSTER = f"{GROUP}/cluster"
LABEL_ON_CLAIM = f"{GROUP}/on-volume-claim"
"""On the pod of a storage daemon, this says that its disk is a PVC."""
LABEL_POOL = f"{GROUP}/pool"
LABEL_LOCAL = f"{GROUP}/local"
"""This marks the chunkservers of local pools."""
LABEL_REVISION = f"{GROUP}/revision"
"""The value of ANNOTATION_TEMPLATE, in a form that a selector can match."""
ANNOTATION_TEMPLATE = f"{GROUP}/template-hash"
"""On a workload, a hash by which the operator recognizes that the live object is outdated."""
ANNOTATION_RESTARTED = f"{GROUP}/restarted-at"
"""On a storage daemon's StatefulSet, when a rollout restarted it. It is emptied once the daemon has recovered."""
ANNOTATION_TRUST = f"{GROUP}/trust-hash"
"""On an etcd pod, the hash of the CA bundle, so that a new bundle restarts the pod."""
ANNOTATION_ZONE = f"{GROUP}/zone"
"""This and the next four record where a storage daemon's disk is. See the fields of `cluster_status.DiskStatus`."""
ANNOTATION_SERVER = f"{GROUP}/server"
ANNOTATION_TARGET_ZONE = f"{GROUP}/target-zone"
ANNOTATION_NODE = f"{GROUP}/node"
ANNOTATION_PATH = f"{GROUP}/path"
ANNOTATION_DRAINED = f"{GROUP}/drained"
"""On a StatefulSet, the IDs of the daemons that the operator itself has drained."""
ANNOTATION_KEYRING = f"{GROUP}/keyring"
"""On the Secret of the token keys, the timestamps of those keys as JSON."""
ANNOTATION_REPLACEMENT = f"{GROUP}/replacement"
"""On the Secret of a CA or of the token keys, this records the progress of their replacement after a leak."""
TAINT_COMPROMISED = f"{GROUP}/compromised"
"""The taint of a node that must be denied credentials."""
LABEL_COMPROMISED = "node-restriction.kubernetes.io/curve-compromised"
"""The label of such a node, which keeps away pods that tolerate the taint. A kubelet cannot change this prefix."""
ANNOTATION_STORE_VOLUME = f"{GROUP}/store-volume"
"""On a CurveFilesystem, the ID of an existing volume that an administrator declares to be its object store."""
ANNOTATION_CONFIRM = f"{GROUP}/confirm-deletion"
"""Set to a resource's own name, this confirms its deletion."""
ANNOTATION_REMOVABLE_KEYS = f"{GROUP}/removable-keys"
"""On a Secret with a keyring, the names of the keys that may be dropped from it, separated by commas."""
ANNOTATION_RECREATE_ETCD = f"{GROUP}/recreate-etcd"
"""On a CurveCluster, TOKEN.MEMBER or TOKEN, with which an administrator has etcd recreated from a member or empty."""
ANNOTATION_ETCD_MEMBERS = f"{GROUP}/etcd-members"
"""On a CurveCluster, the etcd members that are to start with their existing data."""
ANNOTATION_PAUSE = f"{GROUP}/pause"
ANNOTATION_OPERATOR = f"{GROUP}/operator"
"""The operator installation that manages a resource, as the namespace/name of its Lease."""
MIGRATION_KEY = "csi.curve.io/migration"
"""The key of a label and of an annotation of `kubectl curve migrate`.

The label marks a PVC's old PersistentVolumes and temporary objects. The annotation of the PersistentVolume that is
being replaced holds the record of the migration until that has ended. The label of a StatefulSet or Deployment that
the command has stopped says how to start it again.
"""
MIGRATION_SOURCE_KEY = "csi.curve.io/migration-source"
"""The annotation of a migration's temporary PVC for the copy, which names the PersistentVolume that is copied."""
MIGRATION_TARGET_KEY = "csi.curve.io/migration-target"
"""The annotation of a migration's pod, which names the PersistentVolume that the pod copies to."""
MIGRATION_DIVERGED_KEY = "csi.curve.io/migration-diverged"
"""The annotation of a migrated PVC's old PersistentVolume to which a pod may have written after the copy."""

ARGOCD_ANNOTATIONS = {
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}
"""Annotations for every object without an owner reference.

Argo CD treats objects with the label `app.kubernetes.io/instance` as its own, and would otherwise prune them.
"""

MAX_CLUSTER_NAME = 30
MAX_WORKLOAD_NAME = 52
"""The longest StatefulSet name that, with its revision hash, fits into a label value of 63 characters."""

_BAD = re.compile(r"[^a-z0-9]+")


def slug(text: str) -> str:
    return _BAD.sub("-", text.lower()).strip("-")


def short_hash(text: str, length: int = 6) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:length]


def is_paused(annotations: Mapping[str, str]) -> bool:
    return annotations.get(ANNOTATION_PAUSE, "").lower() in ("true", "yes", "1")


def abbreviate(items: Sequence[str], shown: int = 5) -> str:
    """Join the first `shown` items for a message, and append the number of omitted ones."""
    return ", ".join(items[:shown]) + (f" and {len(items) - shown} more" if len(items) > shown else "")


def chunkserver_name(cluster: str, node: str, path: str) -> str:
    return _disk_name(cluster, "cs", node, path)


def claim_chunkserver_name(cluster: str, claim_set: str, zone: str, index: int) -> str:
    """Return the name of a chunkserver of a volume claim set. `index` counts the set's chunkservers in `zone`."""
    return _disk_name(cluster, "cs", f"{claim_set}/{zone}", str(index))


def claim_metaserver_name(cluster: str, claim_set: str, zone: str, index: int) -> str:
    """Return the name of a metaserver of a volume claim set. `index` counts the set's metaservers in `zone`."""
    return metaserver_name(cluster, f"{claim_set}/{zone}", str(index))


def data_claim(workload: str) -> str:
    """Return the name of the PVC that Kubernetes creates from a StatefulSet's volume claim template."""
    return f"data-{workload}-0"


def metaserver_name(cluster: str, node: str, path: str) -> str:
    return _disk_name(cluster, "ms", node, path)


def worker_name(cluster: str) -> str:
    """Return the name of the maintenance worker's Deployment and ConfigMap."""
    return f"{cluster}-{FS_WORKER}"


def dashboard_name(cluster: str) -> str:
    """Return the name of the dashboard's Deployment, Service and ServiceAccount."""
    return f"{cluster}-{DASHBOARD}"


def dashboard_viewer(cluster: str) -> str:
    """Return the name of the ServiceAccount as which administrators without a token sign in to the dashboard."""
    return f"{dashboard_name(cluster)}-viewer"


def added_store(filesystem: str, number: int) -> str:
    """Return FILESYSTEM.NUMBER, from which the names and labels of an additional object store are derived.

    It cannot be the name of a CurveFilesystem, which contains no dot.
    """
    return f"{filesystem}.{number}"


def parse_added_store(name: str) -> tuple[str, int]:
    """Split FILESYSTEM.NUMBER into the file system and its object store's number. Any other name has number 0."""
    match = re.fullmatch(r"(.+)\.([1-9][0-9]*)", name)
    return (match[1], int(match[2])) if match else (name, 0)


def store_name(filesystem: str) -> str:
    """Return the name of the object servers' Deployment, Service and ConfigMap."""
    name, number = parse_added_store(filesystem)
    return f"{name}-objects-{number}" if number else f"{name}-objects"


def store_volume(filesystem: str) -> str:
    return f"{STORE_DIRECTORY}/{filesystem}"


def _disk_name(cluster: str, component: str, node: str, path: str) -> str:
    """Return a daemon's name: a readable part as far as it fits, and a hash of node and path that makes it unique."""
    digest = short_hash(f"{node}\0{path}")
    max_length = MAX_WORKLOAD_NAME - len(f"{cluster}-{component}--{digest}")
    readable = slug(f"{node}-{path.removeprefix('/dev/').rsplit('/', 1)[-1]}")[: max(max_length, 0)].strip("-")
    return "-".join(part for part in (cluster, component, readable, digest) if part)


def member_suffix(index: int) -> str:
    return "abcdefghij"[index]


def labels(cluster: str, component: str = "") -> dict[str, str]:
    base = {
        LABEL_NAME: APPLICATION,
        LABEL_INSTANCE: cluster,
        LABEL_MANAGED_BY: FIELD_MANAGER,
    }
    return {**base, LABEL_COMPONENT: component} if component else base


def store_labels(cluster: str, filesystem: str) -> dict[str, str]:
    return {**labels(filesystem, OBJECT_SERVER), LABEL_NAME: STORE_APPLICATION, LABEL_CLUSTER: cluster}


def selector(cluster: str) -> Selector:
    return selectors.match_labels(labels(cluster))


def socket_directory(namespace: str, cluster: str) -> str:
    """Return the directory on each node with the Unix sockets of a cluster's servers. The chart mounts the same one."""
    return f"/run/curve/{namespace}/{cluster}"
