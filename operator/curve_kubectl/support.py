"""Gather the contents of a support bundle. Everything passes through the `Redactor`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from itertools import chain
from typing import Any

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_kubectl import proxy
from curve_kubectl.collector import Collector
from curve_kubectl.redaction import Redactor
from curve_operator import inventory, names
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.redaction import redact_states
from curve_storage.errors import CurveError

_WORKLOADS = {
    "v1": ("services", "resourcequotas"),
    "apps/v1": ("deployments", "statefulsets", "daemonsets"),
    "batch/v1": ("jobs",),
    "networking.k8s.io/v1": ("networkpolicies",),
    "policy/v1": ("poddisruptionbudgets",),
}
"""The further resources to save. Never add ConfigMaps or Secrets, which also hold Helm's releases."""


def gather(collector: Collector, seconds: float, lines: int) -> tuple[list[ClusterState], Iterator[tuple[str, bytes]]]:
    """Return the contents of a support bundle, without credentials: cluster states, and files of objects and logs.

    The last `lines` lines of each log are read only while the caller iterates over the files.
    """
    states = collector.sample(seconds)
    problems: list[str] = []
    objects = _select_objects(collector) + asyncio.run(_list_workloads(collector, problems))
    trusted = (None, "", collector.kubectl.namespace)
    redactor = Redactor([each for each in objects if each["metadata"].get("namespace") in trusted])

    def read_texts() -> Iterator[tuple[str, str]]:
        for pod in objects:
            if pod["kind"] == "Pod":
                yield from asyncio.run(_read_logs(collector, pod, lines, problems))
        yield from _read_kernel_messages(collector, lines, problems)
        yield "not-collected.txt", "".join(f"{each}\n" for each in problems)

    files = chain(
        (
            (f"resources/{each['kind']}/{_path(each)}.json", json.dumps(redactor.redact_object(each), indent=2))
            for each in objects
        ),
        ((name, redactor.redact_text(text)) for name, text in read_texts()),
    )
    return redact_states(states, redactor.redact_text), ((name, text.encode()) for name, text in files)


def _path(item: dict[str, Any]) -> str:
    return "/".join(filter(None, (item["metadata"].get("namespace"), item["metadata"]["name"])))


def _is_curves(item: dict[str, Any]) -> bool:
    labels = item["metadata"].get("labels") or {}
    return labels.get(names.LABEL_NAME) in inventory.APPLICATIONS or labels.get("app.kubernetes.io/part-of") == "curve"


def _select_objects(collector: Collector) -> list[dict[str, Any]]:
    """Return the objects to save in full. Events and users' pods are saved only as records in the states."""
    subjects = inventory.list_subjects(collector.records)
    own_namespace = collector.kubectl.namespace

    def is_selected(item: dict[str, Any]) -> bool:
        kind = item["kind"]
        namespace = item["metadata"].get("namespace", "")
        if kind == "Pod":
            # The operator may run in another namespace.
            return (
                bool(inventory.component_of(from_manifest(Pod, item), own_namespace))
                or inventory.component_of(from_manifest(Pod, item), namespace) == "operator"
            )
        if item["apiVersion"] == names.API and namespace == own_namespace:
            return True
        if kind == "StorageClass":
            return "curve" in item["provisioner"] or _is_curves(item)
        return kind in ("Node", "CSIDriver") or (kind, namespace, item["metadata"]["name"]) in subjects

    return list(filter(is_selected, collector.objects))


async def _list_workloads(collector: Collector, problems: list[str]) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = []
    async with proxy.connect(collector.socket) as api:
        for version, plurals in _WORKLOADS.items():
            for plural in plurals:
                try:
                    found += filter(_is_curves, await api.list(version, plural, collector.kubectl.namespace))
                except CurveError as error:
                    problems.append(str(error))
    return found


async def _read_logs(
    collector: Collector, pod: dict[str, Any], lines: int, problems: list[str]
) -> list[tuple[str, str]]:
    path = "/api/v1/namespaces/{namespace}/pods/{name}/log".format_map(pod["metadata"])
    logs: list[tuple[str, str]] = []

    async def read(container: str, previous: bool) -> None:
        name = f"logs/{_path(pod)}/{container}{'.previous' if previous else ''}.log"
        try:
            logs.append((name, await api.read(path, container=container, previous=int(previous), tailLines=lines)))
        except CurveError as error:
            problems.append(f"{name}: {error.what}")

    containers = pod["status"].get("initContainerStatuses", []) + pod["status"].get("containerStatuses", [])
    async with proxy.connect(collector.socket) as api:
        await asyncio.gather(
            *(read(each["name"], False) for each in containers),
            *(read(each["name"], True) for each in containers if each["restartCount"]),
        )
    return logs


def _read_kernel_messages(collector: Collector, lines: int, problems: list[str]) -> Iterator[tuple[str, str]]:
    kubectl = collector.kubectl
    pods = collector.pods
    for node in collector.records.nodes:
        name = f"kernel/{node.name}.log"
        try:
            text = kubectl.run("exec", *kubectl.choose_container(pods, node.name), "--", "dmesg", "--ctime", timeout=20)
        except CurveError as error:
            problems.append(f"{name}: {error.what}")
        else:
            # Some platforms pass credentials on the kernel's command line.
            yield name, "\n".join(line for line in text.splitlines()[-lines:] if "command line:" not in line.lower())
