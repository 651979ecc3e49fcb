"""Generate the directories and daemon configuration of a test cluster node, whose PID 1 is `node_init`."""

import json
import resource
import shutil
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from testkit.testcluster.command import run
from testkit.testcluster.host import cgroups, network, root_disk
from testkit.testcluster.host.network import NodeNetwork
from testkit.testcluster.host.supervisor import ProcessSpec, with_parent
from testkit.testcluster.images import conda
from testkit.testcluster.kubernetes import pki
from testkit.testcluster.kubernetes.control_plane import API_URL
from testkit.testcluster.paths import ClusterPaths

CONFIG = "/etc/curve-box"
PROGRAMS = "/opt/curve-box/bin"
KUBERNETES_PROGRAMS = "/opt/curve-box/kubernetes"
RUNTIME_PROGRAMS = "/opt/curve-box/runtime"
DEBIAN_RUNC = "/usr/sbin/runc"
LOGS = "/var/log/curve-box"
CONTAINERD_SOCKET = "/run/containerd/containerd.sock"
CNI_PROGRAMS = "/usr/lib/cni"
PAUSE_IMAGE = "localhost/pause:box"
NODE_INIT = Path(__file__).with_name("node_init.py")
KUBELET_DIR = "/var/lib/kubelet"
OTHER_KUBELET_DIR = "/var/lib/k0s/kubelet"
"""The kubelet directory of the second node. It differs in order to test clusters with heterogeneous nodes."""
IMAGE_STORE = "/var/lib/containerd"
SNAPSHOTTER = "io.containerd.snapshotter.v1.overlayfs"
OPEN_FILES = 1024
"""The soft limit of open files in containers, as under containerd 2."""
# These node paths are bind mounts from the node's root disk instead of being part of the overlay.
BINDS = {
    "/var/lib/cni": "cni",
    "/var/log/pods": "pods",
    "/var/lib/curve": "curve",
    CONFIG: "config",
}


@dataclass(frozen=True)
class Node:
    """The static description of a node.

    Attributes:
        zone: The zone label, or "" for none. Only `prepare` uses it.
        oldest_kubernetes: Whether to run the oldest supported release of Kubernetes. Only `prepare` uses it.
        recent_runtime: Whether to run a newer containerd and runc than Debian's. Only `prepare` uses it.
    """

    places: ClusterPaths
    net: NodeNetwork
    zone: str = ""
    oldest_kubernetes: bool = False
    recent_runtime: bool = False

    @property
    def name(self) -> str:
        return self.net.name

    @property
    def data(self) -> Path:
        """The directory on the host at which the node's root disk is mounted."""
        return self.places.cluster_dir / self.name

    @property
    def _backing(self) -> Path:
        """The directory on the host's own disk that holds the file of the root disk, and the image store."""
        return self.places.cluster_dir / "disks" / self.name

    @property
    def kubelet_dir(self) -> str:
        return OTHER_KUBELET_DIR if self.net.number == 2 else KUBELET_DIR

    @property
    def group(self) -> str:
        """The node's cgroup, relative to the cluster's cgroup."""
        return f"node-{self.net.number}"

    def prepare(self, authority: pki.Authority, proxy_config: str, disk_size: int) -> None:
        """Create the node's root disk, credentials and configuration files. This is called once per cluster."""
        root_disk.create(self._backing / "root.img", disk_size, self.data)
        config = self.data / "config"
        (config / "cni").mkdir(parents=True)
        identity = authority.issue(f"system:node:{self.name}", "system:nodes", [self.name, self.net.address])
        identity.save(config, "kubelet")
        (config / "ca.crt").write_text(authority.certificate)
        pki.write_secret(config / "kubelet.conf", pki.kubeconfig(API_URL, authority.certificate, identity))
        pki.write_secret(config / "kube-proxy.conf", proxy_config)
        admin = authority.issue("network-policies", "system:masters")
        pki.write_secret(config / "network-policies.conf", pki.kubeconfig(API_URL, authority.certificate, admin))
        (config / "resolv.conf").write_text(f"nameserver {network.DNS_SERVICE}\n")
        runc = f"{RUNTIME_PROGRAMS}/runc" if self.recent_runtime else DEBIAN_RUNC
        (config / "containerd.toml").write_text(containerd_configuration(runc))
        spec = json.loads(run([self.places.bin / "ctr", "oci", "spec"]))
        for file, content in {
            "cni/10-curve-box.conflist": cni_configuration(self.net),
            "kubelet.json": kubelet_configuration(self.group),
            # kube-proxy's nftables mode is enabled by default only from Kubernetes 1.31 on.
            "kube-proxy.json": proxy_configuration(self.name, "iptables" if self.oldest_kubernetes else "nftables"),
            "container.json": container_defaults(spec, limit_files=not self.recent_runtime),
            "init.json": self._init_configuration(),
        }.items():
            (config / file).write_text(json.dumps(content, indent=1))

    def take_images(self, seed: Path) -> None:
        """Clone the seed image store, using hard links for immutable files and copies for the databases."""
        store = self._backing / "containerd"
        # The copy must die with this process. Otherwise it could outlive a killed startup and race with `down`.
        run([*with_parent(), "cp", "--archive", "--link", "--no-target-directory", seed, store])
        for database in seed.rglob("*.db"):
            own = store / database.relative_to(seed)
            own.unlink()
            shutil.copy2(database, own)
        (self.data / "snapshotter").mkdir()
        shutil.move(store / SNAPSHOTTER / "metadata.db", self.data / "snapshotter")

    def process(self) -> ProcessSpec:
        unshare = [
            "unshare",
            "--mount",
            "--uts",
            "--ipc",
            "--pid",
            "--fork",
            "--kill-child",
            "--propagation",
            "private",
        ]
        init = [sys.executable, "-I", "-S", str(NODE_INIT), str(self.data / "config/init.json")]
        return ProcessSpec(
            name=self.name,
            command=[*unshare, "--", *init],
            log=str(self.places.logs / f"{self.name}.log"),
            cgroup=f"{cgroups.TOP}/{self.group}/system",
            netns=str(self.net.namespace),
            restart=False,
        )

    def _runtime_binds(self) -> dict[str, str]:
        if not self.recent_runtime:
            return {RUNTIME_PROGRAMS: str(self.places.bin)}
        programs = self.places.recent_runtime.bin
        # runc starts a copy of itself with an empty environment, so the library must replace the node's own.
        library = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}/libseccomp.so.2"
        return {RUNTIME_PROGRAMS: str(programs), library: str(programs / conda.LIBSECCOMP)}

    def _init_configuration(self) -> dict[str, Any]:
        environment = {
            "PATH": f"{RUNTIME_PROGRAMS}:{PROGRAMS}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
        }

        store = self._backing / "containerd"
        directories = {"containerd": RUNTIME_PROGRAMS, **dict.fromkeys(("kubelet", "kube-proxy"), KUBERNETES_PROGRAMS)}

        def daemon(name: str, *arguments: str, socket: str = "") -> dict[str, Any]:
            command = [f"{directories.get(name, PROGRAMS)}/{name}", *arguments]
            return {"command": command, "env": environment, "log": f"{LOGS}/{self.name}-{name}.log", "socket": socket}

        return {
            "name": self.name,
            "address": self.net.address,
            "data": str(self.data),
            "binds": {
                # The kubelet applies its threshold for images to the disk of the snapshotter's directory, so that is on
                # the root disk. The layers below it are hard links, which must stay on the host's disk.
                IMAGE_STORE: str(store),
                f"{IMAGE_STORE}/{SNAPSHOTTER}": str(self.data / "snapshotter"),
                f"{IMAGE_STORE}/{SNAPSHOTTER}/snapshots": str(store / SNAPSHOTTER / "snapshots"),
                **{target: str(self.data / source) for target, source in BINDS.items()},
                self.kubelet_dir: str(self.data / "kubelet"),
                LOGS: str(self.places.logs),
            },
            "read_only_binds": {
                PROGRAMS: str(self.places.bin),
                KUBERNETES_PROGRAMS: str(self.places.kubernetes(self.oldest_kubernetes).bin),
                **self._runtime_binds(),
            },
            "daemons": [
                daemon("containerd", "--config", f"{CONFIG}/containerd.toml", socket=CONTAINERD_SOCKET),
                daemon(
                    "kubelet",
                    f"--config={CONFIG}/kubelet.json",
                    f"--kubeconfig={CONFIG}/kubelet.conf",
                    f"--root-dir={self.kubelet_dir}",
                    f"--cert-dir={self.kubelet_dir}/pki",
                    f"--hostname-override={self.name}",
                    f"--node-ip={self.net.address}",
                    *([f"--node-labels=topology.kubernetes.io/zone={self.zone}"] if self.zone else []),
                    "--v=2",
                ),
                daemon("kube-proxy", f"--config={CONFIG}/kube-proxy.json", "--v=1"),
                daemon("network-policies", f"{CONFIG}/network-policies.conf", self.name, network.SERVICE_NETWORK),
            ],
        }


def containerd_configuration(runc: str = DEBIAN_RUNC) -> str:
    """Return the containerd configuration: overlayfs, the runc at the given path, and no AppArmor.

    Version 2 of the format works with containerd 1.6 and later. Lowering oom_score_adj is disabled because it needs a
    capability that the host may not grant.
    """
    return f"""version = 2
root = "{IMAGE_STORE}"
state = "/run/containerd"

[grpc]
  address = "{CONTAINERD_SOCKET}"

[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE_IMAGE}"
  restrict_oom_score_adj = true
  disable_apparmor = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{CNI_PROGRAMS}"
    conf_dir = "{CONFIG}/cni"
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "overlayfs"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    base_runtime_spec = "{CONFIG}/container.json"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
      BinaryName = "{runc}"
      SystemdCgroup = false
"""


def container_defaults(spec: dict[str, Any], *, limit_files: bool = True) -> dict[str, Any]:
    """Return containerd's default OCI specification `spec` with a soft limit of `OPEN_FILES`, or without limits.

    To set any limit for a container in a user namespace, runc needs CAP_SYS_RESOURCE, which the host may not grant.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limits = [{"type": "RLIMIT_NOFILE", "soft": OPEN_FILES, "hard": hard}] if limit_files else []
    return {**spec, "process": {**spec["process"], "rlimits": limits}}


def cni_configuration(net: NodeNetwork) -> dict[str, Any]:
    ranges = [[{"subnet": net.pods}]]
    bridge = {
        "type": "bridge",
        "bridge": "cni0",
        "isGateway": True,
        "ipMasq": False,
        "hairpinMode": True,
        "ipam": {"type": "host-local", "ranges": ranges, "routes": [{"dst": "0.0.0.0/0"}]},
    }
    ports = {"type": "portmap", "capabilities": {"portMappings": True}, "snat": True}
    return {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge, ports]}


def kubelet_configuration(group: str) -> dict[str, Any]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "failCgroupV1": False,
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{cgroups.TOP}/{group}",
        "kubeletCgroups": f"/{cgroups.TOP}/{group}/system",
        "cgroupsPerQOS": True,
        "enforceNodeAllocatable": ["none"],
        "containerRuntimeEndpoint": f"unix://{CONTAINERD_SOCKET}",
        "oomScoreAdj": 0,
        "failSwapOn": False,
        # Disable image garbage collection, because there is no registry to pull images from again.
        "imageGCHighThresholdPercent": 100,
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": f"{CONFIG}/ca.crt"},
        },
        "authorization": {"mode": "Webhook"},
        "tlsCertFile": f"{CONFIG}/kubelet.crt",
        "tlsPrivateKeyFile": f"{CONFIG}/kubelet.key",
        "serializeImagePulls": False,
        "resolvConf": f"{CONFIG}/resolv.conf",
        "clusterDNS": [network.DNS_SERVICE],
        "clusterDomain": "cluster.local",
    }


def proxy_configuration(name: str, mode: str) -> dict[str, Any]:
    return {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": mode,
        "clusterCIDR": network.POD_NETWORK,
        "clientConnection": {"kubeconfig": f"{CONFIG}/kube-proxy.conf"},
        "hostnameOverride": name,
        # A nonzero value would make kube-proxy change the host-wide conntrack limit.
        "conntrack": {"maxPerCore": 0},
        "metricsBindAddress": "127.0.0.1:10249",
        "healthzBindAddress": "127.0.0.1:10256",
    }
