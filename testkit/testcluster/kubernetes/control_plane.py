"""Generate the credentials and command lines of the Kubernetes control plane."""

from pathlib import Path

from testkit.testcluster.host import network
from testkit.testcluster.host.supervisor import ProcessSpec
from testkit.testcluster.kubernetes import pki
from testkit.testcluster.paths import NAME, ClusterPaths

API_PORT = 6443
API_URL = f"https://{network.CONTROL_PLANE}:{API_PORT}"
CGROUP = f"{NAME}/control-plane"
ETCD_URL = "http://127.0.0.1:2379"
CLIENTS = {
    "controller-manager": "system:kube-controller-manager",
    "scheduler": "system:kube-scheduler",
    "kube-proxy": "system:kube-proxy",
}


def write_credentials(directory: Path, url: str = API_URL) -> tuple[pki.Authority, pki.Credential]:
    """Write the control plane's keys, certificates and kubeconfigs, and return the CA and an admin credential.

    `url` is the API server address to put in the kubeconfigs.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority = pki.Authority("curve-box")
    front = pki.Authority("curve-box-front-proxy")
    authority.credential.save(directory, "ca")
    front.credential.save(directory, "front-ca")
    service = "kubernetes.default.svc.cluster.local"
    names = [service.rsplit(".", cut)[0] if cut else service for cut in range(5)]
    addresses = [network.CONTROL_PLANE, network.API_SERVICE, "127.0.0.1", "localhost"]
    authority.issue("kube-apiserver", alternatives=[*addresses, *names]).save(directory, "apiserver")
    authority.issue("kube-apiserver-kubelet-client", "system:masters").save(directory, "kubelet-client")
    front.issue("front-proxy-client").save(directory, "front-proxy")
    pki.save_signing_key(directory, "service-accounts")
    for file, user in CLIENTS.items():
        client = authority.issue(user)
        pki.write_secret(directory / f"{file}.conf", pki.kubeconfig(url, authority.certificate, client))
    return authority, authority.issue("curve-box-admin", "system:masters")


def processes(places: ClusterPaths, credentials: Path, oldest_kubernetes: bool = False) -> list[ProcessSpec]:
    """Return the control plane's processes in start order."""
    programs = places.kubernetes(oldest_kubernetes).bin
    commands = [
        _etcd(places),
        apiserver(programs / "kube-apiserver", credentials),
        manager(programs / "kube-controller-manager", credentials),
        _scheduler(programs / "kube-scheduler", credentials),
    ]
    return [
        ProcessSpec(
            name=Path(command[0]).name,
            command=command,
            log=str(places.logs / f"{Path(command[0]).name}.log"),
            cgroup=CGROUP,
            netns=str(network.control_plane_namespace()),
        )
        for command in commands
    ]


def _flags(values: dict[str, object]) -> list[str]:
    return [f"--{name}={value}" for name, value in values.items()]


def _etcd(places: ClusterPaths) -> list[str]:
    return [
        str(places.bin / "etcd-server"),
        *_flags(
            {
                "data-dir": places.cluster_dir / "etcd",
                "listen-client-urls": ETCD_URL,
                "advertise-client-urls": ETCD_URL,
                "listen-peer-urls": "http://127.0.0.1:2380",
                # The test cluster need not survive a power failure. This does not affect fsync in pods.
                "unsafe-no-fsync": "true",
                "log-level": "warn",
            }
        ),
    ]


def apiserver(
    program: Path,
    credentials: Path,
    *,
    etcd: str = ETCD_URL,
    address: str = network.CONTROL_PLANE,
    port: int = API_PORT,
) -> list[str]:
    """Return the command line of kube-apiserver. `etcd` is the client URL of an etcd member."""
    return [
        str(program),
        *_flags(
            {
                "etcd-servers": etcd,
                "advertise-address": address,
                "secure-port": port,
                "allow-privileged": "true",
                "service-cluster-ip-range": network.SERVICE_NETWORK,
                "authorization-mode": "Node,RBAC",
                "enable-admission-plugins": "NodeRestriction",
                "client-ca-file": credentials / "ca.crt",
                "tls-cert-file": credentials / "apiserver.crt",
                "tls-private-key-file": credentials / "apiserver.key",
                "kubelet-client-certificate": credentials / "kubelet-client.crt",
                "kubelet-client-key": credentials / "kubelet-client.key",
                "kubelet-certificate-authority": credentials / "ca.crt",
                "kubelet-preferred-address-types": "InternalIP",
                "service-account-issuer": "https://kubernetes.default.svc.cluster.local",
                "service-account-key-file": credentials / "service-accounts.pub",
                "service-account-signing-key-file": credentials / "service-accounts.key",
                "requestheader-client-ca-file": credentials / "front-ca.crt",
                "requestheader-allowed-names": "front-proxy-client",
                "requestheader-username-headers": "X-Remote-User",
                "requestheader-group-headers": "X-Remote-Group",
                "requestheader-extra-headers-prefix": "X-Remote-Extra-",
                "proxy-client-cert-file": credentials / "front-proxy.crt",
                "proxy-client-key-file": credentials / "front-proxy.key",
                # The control plane has no kube-proxy, so it must reach webhooks and aggregated APIs by pod IP.
                "enable-aggregator-routing": "true",
                "v": 1,
            }
        ),
    ]


def manager(program: Path, credentials: Path) -> list[str]:
    """Return the command line of kube-controller-manager."""
    config = credentials / "controller-manager.conf"
    return [
        str(program),
        *_flags(
            {
                "kubeconfig": config,
                "authentication-kubeconfig": config,
                "authorization-kubeconfig": config,
                "use-service-account-credentials": "true",
                "service-account-private-key-file": credentials / "service-accounts.key",
                "root-ca-file": credentials / "ca.crt",
                "cluster-signing-cert-file": credentials / "ca.crt",
                "cluster-signing-key-file": credentials / "ca.key",
                "allocate-node-cidrs": "false",
                "leader-elect": "false",
                "v": 1,
            }
        ),
    ]


def _scheduler(program: Path, credentials: Path) -> list[str]:
    config = credentials / "scheduler.conf"
    return [
        str(program),
        *_flags(
            {
                "kubeconfig": config,
                "authentication-kubeconfig": config,
                "authorization-kubeconfig": config,
                "leader-elect": "false",
                "v": 1,
            }
        ),
    ]
