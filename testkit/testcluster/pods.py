"""Interpret the status of pods, to tell whether a cluster is making progress and why it is not ready."""

from collections.abc import Iterable, Mapping
from typing import Any

Pod = Mapping[str, Any]


def milestones(pods: Iterable[Pod]) -> set[str]:
    """Return what the pods have achieved so far, such as being scheduled or having started a container.

    A container that restarts adds nothing, and neither does a pod that replaces another on the same node. The number of
    possible milestones is therefore finite, even if the cluster never becomes ready.
    """
    found = set()
    for pod in pods:
        metadata = pod["metadata"]
        status = pod.get("status", {})
        name = f"{metadata['namespace']}/{metadata.get('generateName', metadata['name'])}@{pod['spec'].get('nodeName')}"
        found |= {f"{name} {each['type']}" for each in status.get("conditions", []) if each["status"] == "True"}
        for container in _containers(pod):
            found |= {f"{name} {container['name']} {key}" for key in ("started", "ready") if container.get(key)}
    return found


def is_ready(pod: Pod) -> bool:
    """Return whether a pod is ready or has finished successfully."""
    status = pod.get("status", {})
    conditions = {each["type"]: each["status"] for each in status.get("conditions", [])}
    return status.get("phase") == "Succeeded" or conditions.get("Ready") == "True"


def describe(pod: Pod) -> str:
    """Return one line with the name of a pod that is not ready, and the reasons that its status gives."""
    status = pod.get("status", {})
    reasons = [
        each.get("message", "not scheduled")
        for each in status.get("conditions", [])
        if (each["type"], each["status"]) == ("PodScheduled", "False")
    ]
    for container in _containers(pod):
        if container.get("ready"):
            continue
        ((state, details),) = (container.get("state") or {"unknown": {}}).items()
        reason = f"{container['name']}: {details.get('reason', state)}"
        if restarts := container.get("restartCount"):
            reason += f", {restarts} restarts"
        message = container.get("lastState", {}).get("terminated", {}).get("message") or details.get("message", "")
        reasons.append(f"{reason} ({message.strip().splitlines()[-1]})" if message.strip() else reason)
    name = f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
    return "; ".join([f"{name} is {status.get('phase', 'Pending')}", *reasons])


def _containers(pod: Pod) -> list[Mapping[str, Any]]:
    status = pod.get("status", {})
    return [*status.get("initContainerStatuses", []), *status.get("containerStatuses", [])]
