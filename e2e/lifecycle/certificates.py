"""Rotate both certificate authorities (CAs) and every certificate within minutes.

The operator normally waits days or months between the steps. Here each step is triggered as soon as the previous one
has reached the pods.
"""

import hashlib
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from curve_kube.objects.core import Secret
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.kube.secrets import data
from curve_operator.model.secret_names import with_suffix
from curve_operator.pki import authority as tls
from curve_storage.client import node_certificate
from curve_storage.rpc.caller_identity import Caller, CallerRole
from e2e.lifecycle.installation import LifecycleInstallation
from testkit.installation.install import CLUSTER, NAMESPACE
from testkit.installation.workload import sync_pods
from testkit.testcluster.command import CommandFailed


def _authorities(site: LifecycleInstallation) -> tuple[str, str]:
    """Return the names of the Secrets of the cluster's CA and of etcd's."""
    suffix = site.status().get("secretSuffix", "")
    return f"{CLUSTER}-ca{suffix}", f"{CLUSTER}-etcd-ca{suffix}"


def _secret_values(site: LifecycleInstallation, key: str) -> dict[str, bytes]:
    """Return the value of `key` in each TLS Secret, by Secret name."""
    items: list[dict[str, Any]] = site.kube_cluster.get("secrets", "-n", NAMESPACE)["items"]
    found = {item["metadata"]["name"]: data(from_manifest(Secret, item), key) for item in items}
    return {name: value for name, value in found.items() if value and with_suffix(name, "").endswith("-tls")}


def _in_pods(site: LifecycleInstallation) -> set[str]:
    """Return the SHA-256 digest of every certificate file that a kubelet has mounted into a pod."""
    found: set[str] = set()
    for node in site.kube_cluster.nodes():
        volumes = f"{node.kubelet_dir}/pods/*/volumes"
        search = f"find {volumes}/*~secret {volumes}/*~projected -type f -name '*.crt' -exec sha256sum {{}} + || true"
        found.update(line.split()[0] for line in node.run("sh", "-c", search).splitlines())
    return found


def _replace(site: LifecycleInstallation, what: str, key: str, *commands: tuple[str, ...]) -> None:
    """Run kubectl commands, then wait until `key` has changed in every TLS Secret and in the pods."""
    before = _secret_values(site, key)
    old = {hashlib.sha256(value).hexdigest() for value in before.values()}
    assert old & _in_pods(site), f"no pod is seen to have a {key}"
    for command in commands:
        site.kubectl(*command)

    def made() -> bool:
        now = _secret_values(site, key)
        return all(now.get(name, value) != value for name, value in before.items())

    site.wait(what, made)
    # This only saves time, so it may fail for a pod that has just been deleted.
    with suppress(CommandFailed):
        sync_pods(site.kube_cluster, "--all", "-n", NAMESPACE)
    site.wait("updated Secrets mounted in all pods", lambda: not old & _in_pods(site))
    site.await_healthy()


def _renew_nodes(site: LifecycleInstallation) -> None:
    """Give each node a valid certificate that is due for renewal, and wait until the node renews it."""
    authority = parse_authority(
        from_manifest(Secret, site.kube_cluster.get("secret", _authorities(site)[0], "-n", NAMESPACE))
    )
    assert authority is not None
    long_ago = datetime.now(UTC) - tls.LEAF_LIFETIME / 2
    due = {}
    for node in site.kube_cluster.nodes():
        pair = tls.issue(authority, node.name, [Caller(CallerRole.NODE, node.name).uri], long_ago)
        directory = node.data / "curve/certificate"
        node_certificate.store(directory, pair.cert, pair.key)
        due[directory] = pair.cert
    site.wait("the nodes have renewed", lambda: all(node_certificate.read(at)[0] != due[at] for at in due))


def renew(site: LifecycleInstallation) -> None:
    """Replace the CAs and all certificates, then remove the old CAs from the trust bundles.

    A daemon that missed a step therefore fails at its next connection.
    """
    _replace(site, "new CAs trusted", "ca.crt", ("delete", "secret", *_authorities(site)))
    _replace(
        site, "certificates reissued by the new CAs", "tls.crt", ("delete", "secret", *_secret_values(site, "tls.crt"))
    )
    _renew_nodes(site)
    forget = ("--type=json", "-p", '[{"op": "remove", "path": "/data/retired.crt"}]')
    _replace(site, "old CAs removed", "ca.crt", ("patch", "secret", *_authorities(site), *forget))
