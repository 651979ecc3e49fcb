"""Follow the guide "A node was compromised", while an intruder uses the credentials that the node had."""

import base64
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import msgspec

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from e2e.lifecycle.installation import TIMEOUT, LifecycleInstallation
from testkit import intruder
from testkit.docs.documents import section_blocks
from testkit.installation.install import CLUSTER, NAMESPACE
from testkit.secret_watches import SecretWatches, watch_as_node

_GUIDE = "secure-a-cluster"
_EXAMPLE_NODE = "worker-3"


def replace_credentials(site: LifecycleInstallation) -> None:
    """Treat the last node as compromised, and bring it back afterwards as if it had been reinstalled."""
    node = site.kube_cluster.nodes()[-1]
    with _intruder_in_pod(site, node.name) as process, _watch_secrets(site, node.name) as watches:
        assert watches.find_leaked(_list_secrets(site)), "the node's watches receive no keys to begin with"
        before = _try_everything(process, _describe_target(site, node.name))
        assert all(before.values()), f"the stolen credentials do not work to begin with: {before}"
        node.stop()
        _run_section(site, "Isolate the node", node.name)
        _run_section(site, "Replace Curve's credentials", node.name)
        after = _try_everything(process, _describe_target(site, node.name))
        site.progress.log(f"what the intruder can still use: {after}")
        assert not any(after.values()), f"stolen credentials still work: {after}"
        leaked = watches.find_leaked(_list_secrets(site))
        assert not leaked, f"the node's watches have received the new keys in {leaked}"
    site.loads.await_writing()

    # The later scenarios need three nodes. This one has missed a whole replacement, and returns during the next.
    suffix = site.status()["secretSuffix"]
    site.kubectl("patch", "curvecluster", CLUSTER, "--type=merge", "-p", '{"spec":{"credentials":null}}')
    site.kubectl("taint", "node", node.name, f"{names.TAINT_COMPROMISED}-", "node.kubernetes.io/out-of-service-")
    site.kubectl("label", "node", node.name, f"{names.LABEL_COMPROMISED}-")
    node.start()

    def is_replaced_again() -> bool:
        status = site.status()
        is_done = site.condition("CredentialsReplaced").get("status") == "True"
        return status["secretSuffix"] != suffix and is_done

    site.wait("the credentials are replaced again", is_replaced_again, 2 * TIMEOUT)


def _list_secrets(site: LifecycleInstallation) -> list[dict[str, Any]]:
    secrets: list[dict[str, Any]] = site.kube_cluster.get("secrets", "-n", NAMESPACE, "-l", names.selector(CLUSTER))[
        "items"
    ]
    return secrets


@contextmanager
def _watch_secrets(site: LifecycleInstallation, node: str) -> Iterator[SecretWatches]:
    """Watch, with the node's identity, each of the cluster's Secrets that a pod on the node mounts."""
    box = site.kube_cluster
    pods = [from_manifest(Pod, pod) for pod in box.get("pods", "-n", NAMESPACE)["items"]]
    volumes = [volume for pod in pods if pod.spec.node_name == node for volume in pod.spec.volumes]
    mounted = {name for volume in volumes for name in volume.secret_names}
    secrets = sorted(mounted & {each["metadata"]["name"] for each in _list_secrets(site)})
    kubectl = box.command("kubectl", f"--kubeconfig={box.kubeconfig}")
    with (
        tempfile.TemporaryDirectory() as directory,
        watch_as_node(kubectl, node=node, namespace=NAMESPACE, secrets=secrets, directory=Path(directory)) as watches,
    ):
        yield watches


def _run_section(site: LifecycleInstallation, heading: str, node: str) -> None:
    box = site.kube_cluster
    environment = {**os.environ, **box.environment(), "PATH": f"{box.paths.bin}:{os.environ['PATH']}"}
    for block in section_blocks(_GUIDE, heading):
        script = block.text.replace(_EXAMPLE_NODE, node)
        with site.progress.step(script.strip()):
            subprocess.run(["bash", "-ec", script], env=environment, check=True, timeout=2 * TIMEOUT)


def _find_survivor(site: LifecycleInstallation, selector: str, compromised: str) -> dict[str, Any]:
    """Return a running pod that has these labels and is not on the compromised node."""
    pods: list[dict[str, Any]] = site.kube_cluster.get("pods", "-n", NAMESPACE, "-l", selector)["items"]
    running = (
        pod for pod in pods if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]
    )
    return next(pod for pod in running if pod["spec"]["nodeName"] != compromised)


def _describe_target(site: LifecycleInstallation, compromised: str) -> str:
    """Return the cluster's present credentials and addresses, as an `intruder.Target` in JSON."""
    suffix = site.status().get("secretSuffix", "")

    def address(component: str) -> str:
        pod = _find_survivor(site, f"{names.selector(CLUSTER)},{names.LABEL_COMPONENT}={component}", compromised)
        return f"{pod['status']['podIP']}:{pod['spec']['containers'][0]['ports'][0]['containerPort']}"

    def secret(name: str) -> dict[str, str]:
        stored = site.kube_cluster.get("secret", f"{CLUSTER}-{name}{suffix}", "-n", NAMESPACE)["data"]
        return {key: base64.b64decode(value).decode() for key, value in stored.items()}

    valid = intruder.Credentials(
        admin=secret("admin-tls"), etcd=secret("etcd-client-tls"), keyring=secret("keyring")["keyring.json"]
    )
    target = intruder.Target(
        valid, mds_address=address("mds"), chunkserver_address=address("chunkserver"), etcd_address=address("etcd")
    )
    return msgspec.json.encode(target).decode()


@contextmanager
def _intruder_in_pod(site: LifecycleInstallation, compromised: str) -> Iterator[subprocess.Popen[str]]:
    """Run the intruder in an operator pod, which may reach every server and does not restart during a replacement."""
    host = _find_survivor(site, f"{names.LABEL_NAME}=curve-operator", compromised)["metadata"]["name"]
    program = ("python3", "-c", Path(intruder.__file__).read_text())
    command = site.kube_cluster.command("kubectl", "-n", NAMESPACE, "exec", "-i", host, "--", *program)
    environment = {**os.environ, **site.kube_cluster.environment()}
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        _send(process.stdin, _describe_target(site, compromised))
        yield process


def _try_everything(process: subprocess.Popen[str], target: str) -> dict[str, bool]:
    _send(process.stdin, target)
    assert process.stdout is not None
    results: dict[str, bool] = json.loads(process.stdout.readline())
    return results


def _send(stream: IO[str] | None, line: str) -> None:
    assert stream is not None
    stream.write(f"{line}\n")
    stream.flush()
