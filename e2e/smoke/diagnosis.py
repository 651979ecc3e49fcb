"""Describe the state of the test cluster after a failure: the status of Curve's resources and the unready pods."""

from collections.abc import Callable, Mapping
from typing import Any

from curve_storage.errors import CurveError
from testkit.testcluster import pods
from testkit.testcluster.cluster import KubeCluster


def describe_resource(resource: Mapping[str, Any]) -> str:
    """Return the phase, health and message of a CurveCluster or CurveFilesystem, with its conditions below."""
    status = resource.get("status", {})
    summary = ", ".join(str(status[key]) for key in ("phase", "health", "message") if status.get(key))
    lines = [f"{resource['metadata']['name']}: {summary or 'the operator has not written a status'}"]
    for each in status.get("conditions", []):
        lines.append(f"    {each['type']}={each['status']} {each.get('message', '')}".rstrip())
    return "\n".join(lines)


def collect(box: KubeCluster) -> str:
    """Return a report for the user. A part that cannot be read says so, and does not hide the others."""

    def section(title: str, kind: str, describe: Callable[[Any], str]) -> str:
        try:
            lines = [line for item in box.get(kind, "--all-namespaces")["items"] if (line := describe(item))]
        except CurveError as error:
            lines = [f"cannot be read: {error.what}"]
        return "\n  ".join([f"\n{title}:", *(lines or ["none"])])

    return "\n".join(
        [
            section("CurveClusters", "curveclusters", describe_resource),
            section("CurveFilesystems", "curvefilesystems", describe_resource),
            section("Pods that are not ready", "pods", lambda pod: "" if pods.is_ready(pod) else pods.describe(pod)),
            "\nThe cluster keeps running. Inspect it with `python -m e2e.testcluster kubectl`, or run `make down`.",
        ]
    )
