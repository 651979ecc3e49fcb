"""A cluster's desired state with all defaults resolved. Planning reads this instead of the spec."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from curve_kube.objects.core import Secret
from curve_operator import names
from curve_operator.api.backup import MetadataBackups
from curve_operator.api.cluster_spec import Daemon, Dashboard, Pool, VolumeClaimSet
from curve_operator.model.earlier_data import NO_CHOICE, EarlierDataChoice
from curve_operator.model.replacement import DEFAULT_CREDENTIALS, CredentialSettings
from curve_operator.model.secret_names import newest_suffix, suffix_of
from curve_storage.model.pool_names import DEFAULT_POOL
from curve_storage.startup.tls_mode import TlsMode


@dataclass(frozen=True)
class DiskRequest:
    """A block device or directory that the spec requests on a node, or a PVC.

    Attributes:
        path: The path on the node, or the name of the PVC.
        size, percent: The space to preallocate, as a quantity or a share of the disk. With neither, the daemon chooses.
        claim: The spec of the PVC, or None for a device or directory.
    """

    path: str
    device: bool
    percent: int = 0
    size: str = ""
    claim: dict[str, Any] | None = None
    pool: str = DEFAULT_POOL


@dataclass(frozen=True)
class NodeRequest:
    """The disks that the spec requests on one node. `zone` is empty unless the spec sets it."""

    node: str
    zone: str
    disks: tuple[DiskRequest, ...]


@dataclass(frozen=True)
class PodOptions:
    """A component's scheduling constraints, resources and configuration overrides. Templates read these fields."""

    resources: dict[str, Any]
    node_selector: dict[str, str]
    tolerations: list[dict[str, Any]]
    node_affinity: dict[str, Any]
    priority_class: str
    config: dict[str, Any]


@dataclass(frozen=True)
class EtcdSettings:
    """The resolved settings of etcd.

    Attributes:
        external: The endpoints of an external etcd. Empty if the operator runs etcd.
        claim: The PVC template, or None if the members use host directories.
        replace_after: Seconds that a member may be down before it is replaced.
        quota: The size limit of a member's database in bytes.
        recreate_token: The token in the `recreate-etcd` annotation, which confirms that etcd may be recreated.
        survivor: The member that this annotation names after a dot, from whose data etcd is to start. Without one, it
            starts empty.
        adopted_members: The (name suffix, node) of each member of a deleted cluster whose data is to be adopted.
    """

    external: tuple[str, ...]
    external_secret: str
    count: int
    image: str
    client_port: int
    peer_port: int
    claim: dict[str, str] | None
    pods: PodOptions
    replace_after: int
    quota: int
    recreate_token: str = ""
    survivor: str = ""
    adopted_members: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class MdsSettings:
    """The resolved settings of the MDS.

    Attributes:
        keys_secret: The Secret with the keyring that encrypts data, or "" without encryption.
    """

    count: int
    port: int
    http_port: int
    keys_secret: str
    pods: PodOptions


@dataclass(frozen=True)
class StorageSettings:
    """The resolved settings of the chunkservers.

    Attributes:
        node_selector: The labels of the nodes that get `disks`, or None if only the nodes in `requests` are used.
        pools: The block pools by name. The default pool is always present, and comes first.
        enabled: False for a cluster without block storage.
        wipe_devices: Whether devices that hold other data are formatted instead of refused.
        claim_sets: Groups of chunkservers that store their data on PVCs, and so can move between nodes.
    """

    node_selector: dict[str, str] | None
    requests: tuple[NodeRequest, ...]
    disks: tuple[DiskRequest, ...]
    port: int
    http_port: int
    wipe_devices: bool
    pools: dict[str, Pool]
    pods: PodOptions
    enabled: bool = True
    claim_sets: tuple[VolumeClaimSet, ...] = ()
    processes_per_disk: int = 1

    @property
    def has_nodes(self) -> bool:
        """Whether the chunkservers are pinned to storage nodes, on which other daemons can then store data too."""
        return self.enabled and not self.claim_sets


@dataclass(frozen=True)
class MetaserverSettings:
    """The resolved settings of the metaservers.

    Attributes:
        nodes: Their nodes. If empty, they run on the storage nodes, or anywhere if they have `claim_sets`.
        copysets: The total number of copysets, or 0 to let the MDS choose.
        worker: The options of the maintenance worker.
        worker_account: The worker's ServiceAccount.
    """

    count: int
    nodes: tuple[str, ...]
    directory: str
    port: int
    http_port: int
    replicas: int
    zones: int
    copysets: int
    pods: PodOptions
    worker: PodOptions
    worker_account: str
    claim_sets: tuple[VolumeClaimSet, ...] = ()


@dataclass(frozen=True)
class SnapshotCloneSettings:
    """The resolved settings of the snapshotclone service. Settings that the spec omits are empty.

    Attributes:
        location: The URL of the backup target.
        credentials_secret: The Secret with the S3 credentials for the backup target.
        keys_secret: The Secret with the keyring that encrypts data and backups.
        metadata: The settings of the metadata backups.
        bytes_per_second: The limit on the data that each pod transfers.
        users_secret: The Secret with the users of the REST API, which is served only if this is set.
        account: The ServiceAccount of its pods.
    """

    count: int
    rpc_port: int
    rest_port: int
    http_port: int
    location: str
    store_options: dict[str, str]
    credentials_secret: str
    metadata: MetadataBackups
    keys_secret: str
    users_secret: str
    account: str
    bytes_per_second: str
    pods: PodOptions


@dataclass(frozen=True)
class DashboardSettings:
    """The settings of an enabled dashboard. Without `actions`, it is read-only."""

    actions: bool
    pods: PodOptions


@dataclass(frozen=True)
class ClusterSettings:
    """The resolved settings of a cluster, and the names derived from them.

    Attributes:
        confirm_deletion: Whether a deletion may proceed although volumes exist.
        wipe_data: Whether a deletion also erases the data on the nodes.
        secret_suffix: The end of the names of all Secrets that hold a key. It changes when leaked credentials are
            replaced, because an intruder's open watch on the old name would receive the new keys. See `secret_names`.
        notes: Informational messages about the spec.
        problems: Errors in the spec. While there are any, the operator only renews certificates.
    """

    name: str
    namespace: str
    uid: str
    generation: int
    image: str
    pull_policy: str
    pull_secrets: tuple[str, ...]
    nodes: tuple[str, ...]
    data_dir: str
    tls_mode: TlsMode
    log_level: str
    confirm_deletion: bool
    wipe_data: bool
    paused: bool
    etcd: EtcdSettings
    mds: MdsSettings
    storage: StorageSettings
    snapshotclone: SnapshotCloneSettings
    metaserver: MetaserverSettings | None = None
    dashboard: DashboardSettings | None = None
    credentials: CredentialSettings = DEFAULT_CREDENTIALS
    earlier_data: EarlierDataChoice = NO_CHOICE
    secret_suffix: str = ""
    notes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()

    @property
    def etcd_service(self) -> str:
        return f"{self.name}-etcd"

    @property
    def mds_service(self) -> str:
        return f"{self.name}-mds"

    @property
    def ca_secret(self) -> str:
        return f"{self.name}-ca{self.secret_suffix}"

    @property
    def etcd_ca_secret(self) -> str:
        return f"{self.name}-etcd-ca{self.secret_suffix}"

    @property
    def keyring_secret(self) -> str:
        return f"{self.name}-keyring{self.secret_suffix}"

    @property
    def client_secret(self) -> str:
        """The name of the Secret with the administrator's client certificate."""
        return self.tls_secret("admin")

    @property
    def trust_secret(self) -> str:
        """The name of the Secret with the CA certificates, which all CSI pods mount.

        The chart needs a fixed name. That is safe, because the Secret holds no key.
        """
        return f"{self.name}-client-tls"

    @property
    def authority_secrets(self) -> list[str]:
        """The names of the Secrets of the cluster's CAs."""
        return [self.ca_secret] if self.etcd.external else [self.ca_secret, self.etcd_ca_secret]

    @property
    def key_secrets(self) -> list[str]:
        """The names of the Secrets with the keys that sign tokens and certificates."""
        return [self.keyring_secret, *self.authority_secrets]

    def with_newest_suffix(self, secrets: Iterable[Secret]) -> ClusterSettings:
        """Return the settings with the suffix of the existing Secrets, which the status shows only later."""
        return replace(self, secret_suffix=newest_suffix([self.secret_suffix, *(each.name for each in secrets)]))

    def superseded_secrets(self, secrets: Iterable[Secret]) -> list[str]:
        """Return the names of those of the cluster's Secrets that have an earlier suffix than the current one."""
        renamed = (each.name for each in secrets if each.name != self.trust_secret)
        return [name for name in renamed if suffix_of(name) != self.secret_suffix]

    @property
    def client_config(self) -> str:
        return f"{self.name}-client"

    def tls_secret(self, component: str) -> str:
        return f"{self.name}-{component}-tls{self.secret_suffix}"

    def etcd_member(self, index: int) -> str:
        """Return the name of one of the initial etcd members."""
        return f"{self.name}-etcd-{names.member_suffix(index)}"

    def etcd_host(self, member: str) -> str:
        return f"{member}-0.{self.etcd_service}.{self.namespace}.svc"

    def etcd_url(self, member: str, port: int) -> str:
        return f"https://{self.etcd_host(member)}:{port}"

    def mds_host(self, index: int) -> str:
        return f"{self.mds_service}-{index}.{self.mds_service}.{self.namespace}.svc"

    @property
    def mds_addresses(self) -> list[str]:
        return [f"{self.mds_host(index)}:{self.mds.port}" for index in range(self.mds.count)]

    def etcd_endpoints(self, members: Iterable[str]) -> list[str]:
        return list(self.etcd.external) or [self.etcd_url(member, self.etcd.client_port) for member in members]


def options_of(daemon: Daemon | Dashboard, fallback: Daemon, config: dict[str, Any]) -> PodOptions:
    """Return the resources, scheduling constraints and configuration overrides of a component's pods.

    If the component sets no placement, the whole placement of `fallback` applies.
    """
    placement = daemon.placement or fallback.placement
    return PodOptions(
        resources=daemon.resources or {},
        node_selector=dict((placement and placement.node_selector) or {}),
        tolerations=list((placement and placement.tolerations) or []),
        node_affinity=dict((placement and placement.node_affinity) or {}),
        priority_class=(placement and placement.priority_class_name) or "",
        config=config,
    )
