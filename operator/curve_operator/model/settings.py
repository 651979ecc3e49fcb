"""What a cluster's resource means once every spelling is resolved: the only form the rest of the operator reads."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from curve_operator import names
from curve_operator.api.backup import Backup
from curve_operator.api.cluster_spec import Daemon, Pool


@dataclass(frozen=True)
class DiskRequest:
    """One disk asked for on a node: a block device or a directory. size "" with percent 0: the daemon chooses.

    earlier: where an older release put a directory that the resource does not name."""

    path: str
    device: bool
    percent: int = 0
    size: str = ""
    earlier: str = ""


@dataclass(frozen=True)
class NodeRequest:
    node: str
    zone: str
    disks: tuple[DiskRequest, ...]


@dataclass(frozen=True)
class PodOptions:
    """Of one role: scheduling, resources, extra keys of its configuration file."""

    resources: dict[str, Any]
    node_selector: dict[str, str]
    tolerations: list[dict[str, Any]]
    node_affinity: dict[str, Any]
    priority_class: str
    config: dict[str, Any]


@dataclass(frozen=True)
class EtcdSettings:
    """replace_after: seconds. quota: bytes of a member's database. anew: the confirmation that it may start empty.
    earlier: (end of the name, node) of the members of a deleted cluster whose data are to be taken up."""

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
    anew: str = ""
    earlier: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class MdsSettings:
    count: int
    port: int
    http_port: int
    pods: PodOptions


@dataclass(frozen=True)
class StorageSettings:
    """wanted False: a cluster without volumes."""

    all_nodes: bool
    node_selector: dict[str, str]
    requests: tuple[NodeRequest, ...]
    disks: tuple[DiskRequest, ...]
    port: int
    http_port: int
    copysets_per_chunkserver: int
    wipe_devices: bool
    pool: Pool
    pods: PodOptions
    wanted: bool = True


@dataclass(frozen=True)
class MetaserverSettings:
    """count: at least so many; nodes: none for beside chunkservers; copysets 0: the MDS chooses."""

    count: int
    nodes: tuple[str, ...]
    directory: str
    port: int
    http_port: int
    replicas: int
    zones: int
    copysets: int
    pods: PodOptions


@dataclass(frozen=True)
class Settings:
    name: str
    namespace: str
    uid: str
    generation: int
    image: str
    pull_policy: str
    pull_secrets: tuple[str, ...]
    nodes: tuple[str, ...]
    data_dir: str
    tls: bool
    log_level: str
    confirm_deletion: bool
    wipe_data: bool
    paused: bool
    etcd: EtcdSettings
    mds: MdsSettings
    storage: StorageSettings
    metaserver: MetaserverSettings | None = None
    backup: Backup | None = None
    kind: str = names.KIND
    shared_certificate: bool | None = None
    notes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)

    @property
    def etcd_service(self) -> str:
        return f"{self.name}-etcd"

    @property
    def mds_service(self) -> str:
        return f"{self.name}-mds"

    @property
    def ca_secret(self) -> str:
        return f"{self.name}-ca"

    @property
    def etcd_ca_secret(self) -> str:
        return f"{self.name}-etcd-ca"

    @property
    def keyring_secret(self) -> str:
        return f"{self.name}-keyring"

    @property
    def client_secret(self) -> str:
        """An administrator's certificate."""
        return f"{self.name}-admin-tls"

    @property
    def shared_secret(self) -> str:
        """What nodes mount: the authority, and `shared_certificate` while there is one."""
        return f"{self.name}-client-tls"

    @property
    def client_config(self) -> str:
        return f"{self.name}-client"

    def tls_secret(self, role: str) -> str:
        return f"{self.name}-{role}-tls"

    def etcd_member(self, index: int) -> str:
        """Of one that the cluster is made with."""
        return f"{self.name}-etcd-{names.member_suffix(index)}"

    def etcd_host(self, member: str) -> str:
        return f"{member}-0.{self.etcd_service}.{self.namespace}.svc"

    def etcd_url(self, member: str, port: int) -> str:
        return f"{'https' if self.tls else 'http'}://{self.etcd_host(member)}:{port}"

    def mds_host(self, index: int) -> str:
        return f"{self.mds_service}-{index}.{self.mds_service}.{self.namespace}.svc"

    @property
    def mds_addresses(self) -> list[str]:
        return [f"{self.mds_host(index)}:{self.mds.port}" for index in range(self.mds.count)]

    def etcd_endpoints(self, members: Iterable[str]) -> list[str]:
        return list(self.etcd.external) or [self.etcd_url(member, self.etcd.client_port) for member in members]


def options_of(daemon: Daemon, fallback: Daemon, config: dict[str, Any]) -> PodOptions:
    """fallback: the cluster-wide placement, used whole where the role gives none."""
    placement = daemon.placement or fallback.placement
    return PodOptions(
        resources=daemon.resources or {},
        node_selector=dict((placement and placement.node_selector) or {}),
        tolerations=list((placement and placement.tolerations) or []),
        node_affinity=dict((placement and placement.node_affinity) or {}),
        priority_class=(placement and placement.priority_class_name) or "",
        config=config,
    )
