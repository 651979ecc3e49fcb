"""The command line of `curve-csi`."""

import argparse
from dataclasses import dataclass, field, replace
from pathlib import Path

from curve_storage.errors import ConfigError

KINDS = ("block", "fs")


@dataclass(frozen=True)
class Options:
    """The parsed command line. `curve-csi --help` describes each option."""

    role: str
    endpoint: str
    kind: str = "block"
    driver: str = "block.csi.curve.io"
    fs_endpoint: str = ""
    fs_driver: str = "fs.csi.curve.io"
    client: Path | None = None
    volumehost: str = "/var/lib/curve/volumehost/host.sock"
    mounts: Path = Path("/var/lib/curve/filesystems")
    node: str = ""
    max_volumes: int = 0
    local_volumes: bool = False
    trim_interval: float = 0.0
    trim_state: Path = Path("/var/lib/curve/trim.json")
    registration: tuple[Path, ...] = ()
    kubelet: Path = Path("/var/lib/kubelet")
    signer: str = ""
    certificate: Path = Path("/var/lib/curve/certificate")
    publish: bool = False
    http: str = ""
    # Of the nodes that attach a shared block volume, only its owner can write. Pods request ownership on this port.
    ownership_port: int = 0
    nodes: dict[str, str] = field(default_factory=dict)
    log_level: str = "info"
    recover: dict[str, str] = field(default_factory=dict)
    node_loss_after: float = 0.0
    replication_namespace: str = ""
    cluster_resource: str = ""

    def for_each_driver(self) -> list[Options]:
        """Return the options of each driver that the process serves, with its own kind, name and endpoint."""
        if not self.fs_endpoint:
            return [self]
        return [self, replace(self, kind="fs", driver=self.fs_driver, endpoint=self.fs_endpoint)]


def parse(arguments: list[str]) -> Options:
    """Parse and validate the command line. Raises ConfigError for an invalid combination of options."""
    parser = argparse.ArgumentParser(prog="curve-csi", description="The CSI drivers of Curve")
    parser.add_argument("role", choices=("controller", "node", "all"))
    parser.add_argument("--endpoint", required=True, help="unix:///path of the CSI socket")
    parser.add_argument(
        "--kind", choices=KINDS, default=Options.kind, help="driver to run: block volumes or the shared file system"
    )
    parser.add_argument("--driver-name", default="", help="default: KIND.csi.curve.io")
    parser.add_argument(
        "--fs-endpoint", default="", help="serve the file system driver too, on this socket (with --kind=block)"
    )
    parser.add_argument("--fs-driver-name", default=Options.fs_driver, help="name of the driver on --fs-endpoint")
    parser.add_argument("--client", type=Path, help="client configuration of the storage cluster (controller)")
    parser.add_argument("--volumehost", default=Options.volumehost, help="socket of the node's volume host (node)")
    parser.add_argument(
        "--mounts-dir", type=Path, default=Options.mounts, help="where the volume host mounts file systems (fs node)"
    )
    parser.add_argument("--node-id", default="", help="name of this node (node)")
    parser.add_argument(
        "--max-volumes",
        type=int,
        default=0,
        help="maximum number of attached volumes; 0 derives it from the node's memory (node)",
    )
    parser.add_argument(
        "--registration-dir", type=Path, action="append", default=[],
        help="the kubelet's plugins_registry directory; repeat the option if it differs between nodes (node)",
    )  # fmt: skip
    parser.add_argument(
        "--local-volumes",
        action="store_true",
        help="report the node's name as a topology segment, which local volumes need (block node)",
    )
    parser.add_argument(
        "--trim-interval",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="how often each staged file system is trimmed; 0 disables this (block node)",
    )
    parser.add_argument(
        "--trim-state", type=Path, default=Options.trim_state, help="file for the progress of trims (block node)"
    )
    parser.add_argument("--kubelet-dir", type=Path, default=Options.kubelet)
    parser.add_argument(
        "--certificate-signer",
        default="",
        help="request the certificate of the node or the controller from this signer; requires --client",
    )
    parser.add_argument(
        "--certificate-dir", type=Path, default=Options.certificate, help="directory of the requested certificate"
    )
    parser.add_argument(
        "--publish-to-nodes",
        action="store_true",
        help="allow each node to mount the file systems that its pods use (fs controller)",
    )
    parser.add_argument("--http", default="", help="host:port of /metrics, /healthz and /readyz")
    parser.add_argument(
        "--ownership-port", type=int, default=0, help="port on which pods acquire shared block volumes (block node)"
    )
    parser.add_argument(
        "--node",
        action="append",
        default=[],
        metavar="NAME[=ZONE]",
        help="a known node; by default, nodes are looked up in Kubernetes",
    )
    parser.add_argument(
        "--recover",
        action="append",
        default=[],
        metavar="KIND=DRIVER",
        help="recreate pods with dead mounts and release orphaned attachments of this driver (controller)",
    )
    parser.add_argument(
        "--node-loss-after",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="with --recover: move pods off a node that is not ready and has missed heartbeats for this long; 0 "
        "disables this",
    )
    parser.add_argument(
        "--replication-namespace", default="", help="carry out the CurveReplications in this namespace (controller)"
    )
    parser.add_argument(
        "--cluster-resource",
        default="",
        metavar="NAMESPACE/NAME",
        help="fill new PVCs from the backups that spec.backup.restoreFrom of this CurveCluster names (controller)",
    )
    parser.add_argument("--log-level", default="info")
    found = parser.parse_args(arguments)
    nodes = {name: zone for name, _, zone in (entry.partition("=") for entry in found.node)}
    options = Options(
        role=found.role,
        endpoint=found.endpoint,
        kind=found.kind,
        driver=found.driver_name or f"{found.kind}.csi.curve.io",
        fs_endpoint=found.fs_endpoint,
        fs_driver=found.fs_driver_name,
        client=found.client,
        volumehost=found.volumehost,
        mounts=found.mounts_dir,
        node=found.node_id,
        max_volumes=found.max_volumes,
        local_volumes=found.local_volumes,
        trim_interval=found.trim_interval,
        trim_state=found.trim_state,
        registration=tuple(found.registration_dir),
        kubelet=found.kubelet_dir,
        signer=found.certificate_signer,
        certificate=found.certificate_dir,
        publish=found.publish_to_nodes,
        http=found.http,
        ownership_port=found.ownership_port,
        nodes=nodes,
        log_level=found.log_level,
        recover={kind: name for kind, _, name in (entry.partition("=") for entry in found.recover)},
        node_loss_after=found.node_loss_after,
        replication_namespace=found.replication_namespace,
        cluster_resource=found.cluster_resource,
    )
    if any(kind not in KINDS or not name for kind, name in options.recover.items()):
        raise ConfigError(
            "the value must be a driver kind and a driver name", where="--recover", todo="Use block=NAME or fs=NAME"
        )
    if options.node_loss_after < 0 or (options.node_loss_after and not options.recover):
        raise ConfigError(
            "the option requires a positive number of seconds and --recover",
            where="--node-loss-after",
            todo="Pass both",
        )
    # This form also rejects NaN.
    if not options.trim_interval >= 0:
        raise ConfigError("the interval must not be negative", where="--trim-interval", todo="Use 0 to disable trims")
    if options.role in ("controller", "all") and options.client is None:
        raise ConfigError("the controller needs --client", where="curve-csi", todo="Pass the client configuration")
    if options.role in ("node", "all") and not options.node:
        raise ConfigError("the node service needs --node-id", where="curve-csi", todo="Pass the node's name")
    if options.signer and options.client is None:
        raise ConfigError("--certificate-signer needs --client", where="curve-csi", todo="Pass both")
    if options.fs_endpoint and (options.kind == "fs" or options.fs_endpoint == options.endpoint):
        raise ConfigError(
            "the two drivers need different kinds and sockets",
            where="--fs-endpoint",
            todo="Pass --kind=block, and another socket than that of --endpoint",
        )
    for option, each in zip(("--endpoint", "--fs-endpoint"), options.for_each_driver(), strict=False):
        if not each.endpoint.startswith("unix:"):
            raise ConfigError(f"endpoint {each.endpoint} is not a unix socket", where=option, todo="Use unix:///PATH")
    return options
