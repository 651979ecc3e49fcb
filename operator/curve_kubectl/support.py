"""Gather the contents of a support bundle. Everything passes through the `Redactor`.

A support bundle has a cluster's state, Kubernetes objects and logs, for someone else to diagnose. The `Collector` reads
the state, and keeps the Kubernetes objects behind it in `objects`. The `Redactor` removes credentials. What cannot be
read is added to `problems`, which becomes the file not-collected.txt.
"""

import asyncio
import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

from curve_kube.client import KubeClient
from curve_kube.objects.core import NetworkPolicy, Node, ResourceQuota, Service
from curve_kube.objects.custom import CurveCluster, CustomResource
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import CSIDriver, StorageClass
from curve_kube.objects.workloads import DaemonSet, Deployment, Job, PodDisruptionBudget, StatefulSet
from curve_kubectl.collector import Collector
from curve_kubectl.proxy import ProxyConnection
from curve_kubectl.redaction import Redactor
from curve_operator import inventory, names
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.redaction import redact_states
from curve_storage.errors import CurveError
from curve_storage.untrusted import printable

_WORKLOADS: tuple[type[KubeObject], ...] = (
    Service,
    ResourceQuota,
    Deployment,
    StatefulSet,
    DaemonSet,
    Job,
    NetworkPolicy,
    PodDisruptionBudget,
)
"""The further resources to save. Never add ConfigMaps or Secrets, which also hold Helm's releases."""


def gather(collector: Collector, seconds: float, lines: int) -> tuple[list[ClusterState], Iterator[tuple[str, bytes]]]:
    """Return the contents of a support bundle, without credentials: cluster states, and files of objects and logs.

    The last `lines` lines of each log are read only while the caller iterates over the files.
    """
    # The state is collected twice, `seconds` apart, so that rates can be computed.
    states = collector.sample(seconds)
    problems: list[str] = []
    selected = _select_objects(collector)
    objects = asyncio.run(_read_manifests(collector, selected, problems))
    # The redactor erases from all logs what it takes for a credential, so it must not learn from tenants' objects.
    trusted = (None, "", collector.namespace)
    redactor = Redactor([each for each in objects if each["metadata"].get("namespace") in trusted])

    def read_texts() -> Iterator[tuple[str, str]]:
        for pod in selected:
            if isinstance(pod, Pod):
                yield from asyncio.run(_read_logs(collector, pod, lines, problems))
        yield from _read_kernel_messages(collector, lines, problems)
        yield "not-collected.txt", "".join(f"{printable(each)}\n" for each in problems)

    files = chain(
        (
            (f"resources/{each['kind']}/{_path(each)}.json", json.dumps(redactor.redact_object(each), indent=2))
            for each in objects
        ),
        ((name, redactor.redact_text(text)) for name, text in read_texts()),
    )
    return redact_states(states, redactor.redact_text), ((name, text.encode()) for name, text in files)


def _path(item: Manifest) -> str:
    return "/".join(filter(None, (item["metadata"].get("namespace"), item["metadata"]["name"])))


def _is_curves(labels: Mapping[str, str]) -> bool:
    return labels.get(names.LABEL_NAME) in inventory.APPLICATIONS or labels.get("app.kubernetes.io/part-of") == "curve"


def _select_objects(collector: Collector) -> list[KubeObject]:
    """Return the objects to save in full. Events and users' pods are saved only as records in the states."""
    # `records` is the diagnosis's summary of Kubernetes. The subjects are the PVCs, pods and other objects in it.
    subjects = inventory.list_subjects(collector.records)
    # The operator may run in another namespace. It records that in the clusters that it manages.
    operator_namespaces = {
        each.metadata.annotations.get(names.ANNOTATION_OPERATOR, "").partition("/")[0]
        for each in collector.objects
        if isinstance(each, CurveCluster) and each.namespace == collector.namespace
    }

    def is_selected(item: KubeObject) -> bool:
        if isinstance(item, Pod):
            is_operator = any(inventory.component_of(item, each) == "operator" for each in operator_namespaces)
            return is_operator or bool(inventory.component_of(item, collector.namespace))
        if isinstance(item, CustomResource) and item.namespace == collector.namespace:
            return True
        if isinstance(item, StorageClass):
            return "curve" in item.provisioner or _is_curves(item.metadata.labels)
        return isinstance(item, Node | CSIDriver) or (item.resource.kind, item.namespace, item.name) in subjects

    return list(filter(is_selected, collector.objects))


async def _read_manifests(collector: Collector, selected: Sequence[KubeObject], problems: list[str]) -> list[Manifest]:
    """Return the selected objects and Curve's workloads with all their fields, of which the collector has only some."""
    uids = {each.uid for each in selected}
    kinds = [kind for kind in inventory.KINDS if any(isinstance(each, kind) for each in selected)]
    found: list[Manifest] = []
    async with KubeClient(ProxyConnection(collector.socket)) as kube:
        for kind in (*kinds, *_WORKLOADS):
            is_workload = kind in _WORKLOADS
            # A kind that could not be listed in all namespaces may still be readable in Curve's own.
            namespace = collector.namespace if is_workload or kind.resource.kind in collector.failures else ""
            try:
                async for manifest in kube.list_manifests(kind, namespace, missing_ok=True):
                    metadata = manifest["metadata"]
                    if metadata["uid"] in uids or (is_workload and _is_curves(metadata.get("labels") or {})):
                        found.append(manifest)
            except CurveError as error:
                problems.append(str(error))
    return found


async def _read_logs(collector: Collector, pod: Pod, lines: int, problems: list[str]) -> list[tuple[str, str]]:
    logs: list[tuple[str, str]] = []

    async def read(container: str, *, previous: bool) -> None:
        name = f"logs/{pod.namespace}/{pod.name}/{container}{'.previous' if previous else ''}.log"
        try:
            text = await connection.read_log(pod.namespace, pod.name, container, previous=previous, lines=lines)
            logs.append((name, text))
        except CurveError as error:
            problems.append(f"{name}: {error.what}")

    containers = (*pod.status.init_container_statuses, *pod.status.container_statuses)
    async with ProxyConnection(collector.socket) as connection:
        await asyncio.gather(
            *(read(each.name, previous=False) for each in containers),
            *(read(each.name, previous=True) for each in containers if each.restart_count),
        )
    return logs


def _read_kernel_messages(collector: Collector, lines: int, problems: list[str]) -> Iterator[tuple[str, str]]:
    kubectl = collector.kubectl
    pods = collector.pods
    for node in collector.records.nodes:
        name = f"kernel/{node.name}.log"
        try:
            text = kubectl.execute(kubectl.choose_container(pods, node.name), ["dmesg", "--ctime"], timeout=20)
        except CurveError as error:
            problems.append(f"{name}: {error.what}")
        else:
            # Some platforms pass credentials on the kernel's command line.
            yield name, "\n".join(line for line in text.splitlines()[-lines:] if "command line:" not in line.lower())
