"""Check whether the nodes can run Curve, and suggest Helm values for them."""

import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import msgspec
import yaml
from rich.console import Group
from rich.table import Table
from rich.text import Text

from curve_kube import selectors
from curve_kube.objects.core import LimitRange, Node
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import convert, decode
from curve_kubectl import probe, probe_pod
from curve_kubectl.client import Kubectl
from curve_operator import inventory, names
from curve_operator.disk_setup.report import Report
from curve_operator.model.replacement import is_marked_compromised
from curve_storage.diagnosis import catalog
from curve_storage.diagnosis.report import CRITICAL, WARNING, Finding
from curve_storage.errors import CurveError, NotFound, PermissionDenied
from curve_storage.system.headroom import KEEP_FREE
from curve_storage.system.kernel import supports_fuse_resend
from curve_storage.units import format_size
from curve_storage.untrusted import printable

DATA_DIRECTORY = "/var/lib/curve"
_MIN_NODES = 3
_MIN_USABLE_BYTES = 16 << 30
"""The space that a node should have beyond what Curve leaves free on a shared disk."""
_MAX_SYNC_SECONDS = 0.01
_MAX_SKEW_SECONDS = 2.0
_KUBELET_PATH = re.compile(r"(/\.?\w[\w.@+-]*)*/kubelet", re.ASCII)
"""A path that ends with /kubelet, means nothing else in YAML or in a shell, and has no `..`."""

Result = Literal["passed", "warning", "failed"]


@dataclass(frozen=True)
class NodeFacts:
    """What a probe pod has found on its node.

    Attributes:
        clock_offset: The seconds by which the node's clock is ahead of this computer's, give or take `clock_error`.
        is_shared: Whether mounts below the kubelet's directory propagate.
        data: The data of Curve clusters in the data directory.
    """

    addresses: list[str]
    clock_offset: float
    clock_error: float
    kernel: str
    fuse_error: str
    loop_error: str
    kubelet_directory: str
    is_shared: bool
    is_selinux_enforcing: bool
    free_bytes: int
    total_bytes: int
    sync_seconds: float = 0.0
    write_error: str = ""
    data: Report = field(default_factory=Report)


@dataclass(frozen=True)
class Check:
    """The result of one check. `node` is empty if it concerns the whole cluster."""

    node: str
    name: str
    result: Result
    detail: str
    remedy: str = ""


Survey = Mapping[str, NodeFacts | CurveError]
"""The facts of each node, or the reason why they are unknown."""


def survey_nodes(kubectl: Kubectl, base: dict[str, Any], selector: str, directory: str, timeout: float) -> Survey:
    """Inspect the selected Linux nodes from privileged pods, which must start within `timeout` seconds."""
    not_windows = selectors.match_expression("kubernetes.io/os", "NotIn", ["windows"])
    nodes = kubectl.list(Node, labels=selectors.match_all(not_windows, selectors.from_command_line(selector)))
    # An intruder can report an isolated node as ready, and could read the image pull Secrets of a pod there.
    nodes = [node for node in nodes if not is_marked_compromised(node.metadata.labels, node.spec.taints)]
    ready = [node.name for node in nodes if node.is_ready]
    if not ready:
        raise NotFound("no ready Linux node was found", todo="Check `kubectl get nodes` and --selector")
    unready = CurveError("the node is not ready", todo="Repair the node, or exclude it with --selector")
    deadline = time.monotonic() + timeout
    try:
        # The pods are deleted first, which ends the threads after an interrupt.
        with (
            ThreadPoolExecutor(8) as pool,
            probe_pod.create(kubectl, "preflight", [_pod_spec(base, node) for node in ready]) as pods,
        ):
            results = pool.map(lambda pod: _inspect(kubectl, pod, directory, deadline), pods)
            found = dict(zip(ready, results, strict=True))
    except (NotFound, PermissionDenied) as error:
        error.todo = (
            f"Curve needs privileged pods. Make sure that the namespace {kubectl.namespace} exists, that it has the "
            "label pod-security.kubernetes.io/enforce=privileged, and that you may create pods in it"
        )
        raise
    return {node.name: found.get(node.name, unready) for node in nodes}


def _pod_spec(base: dict[str, Any], node: str) -> dict[str, Any]:
    """Return the spec of a node's probe pod.

    The marker volume stays empty. The probe finds it among the host's mounts, where its path reveals the kubelet's
    directory, and its flags show whether mounts there propagate.
    """
    container = {
        **base["containers"][0],
        "securityContext": {"privileged": True, "runAsUser": 0},
        "volumeMounts": [{"name": probe.MARKER_VOLUME, "mountPath": "/marker"}],
    }
    return {
        **base,
        "nodeName": node,
        "hostPID": True,
        "tolerations": [{"operator": "Exists"}],
        "containers": [container],
        "volumes": [{"name": probe.MARKER_VOLUME, "emptyDir": {"medium": "Memory"}}],
    }


def _inspect(kubectl: Kubectl, name: str, directory: str, deadline: float) -> NodeFacts | CurveError:
    try:
        pod = probe_pod.wait_until_running(kubectl, name, deadline)
        facts = probe_pod.call(kubectl, name, probe.inspect_node, 60, directory=directory)
        before = time.time()
        clock = float(kubectl.execute(probe_pod.container_of(kubectl, name), ["date", "+%s.%N"]))
        after = time.time()
        # Assume that the node read its clock midway through the call. The error is at most half of the call's duration.
        measured = {
            "addresses": [each.ip for each in pod.status.pod_ips],
            "clock_offset": clock - (before + after) / 2,
            "clock_error": (after - before) / 2,
        }
        facts = convert(facts, dict) | measured
        data = _find_data(kubectl, name, str(facts.pop("real_directory", directory)))
        return replace(convert(facts, NodeFacts), data=data)
    except CurveError as error:
        return error
    # One node's answer must not hide the results of the others.
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        return CurveError(f"the node has sent an invalid answer: {error}", todo="Check the image and the node")


def _find_data(kubectl: Kubectl, pod: str, directory: str) -> Report:
    """Return the data of Curve clusters in a host directory, whose path must contain no symbolic link."""
    command = ["curve-operator", "survey", "--data-root=/proc/1/root", f"--data-dir={directory}"]
    try:
        return decode(kubectl.execute(probe_pod.container_of(kubectl, pod), command).encode(), Report)
    except (CurveError, msgspec.MsgspecError) as error:
        return Report(errors=[str(error)])


def check_earlier_data(kubectl: Kubectl, survey: Survey) -> list[Check]:
    """Check each node for the data of clusters that no CurveCluster has any more."""
    try:
        existing = {each.status.get("clusterId") for each in kubectl.list_optional(CurveCluster, "")}
    except CurveError:
        # It is better to name the data of a running cluster than to hide that of an earlier one.
        existing = set()
    name = "earlier data"
    remedy = "A cluster with the same name or disks waits until cluster.spec.earlierData adopts or erases this data"
    checks = []
    for node, facts in survey.items():
        if isinstance(facts, CurveError):
            continue
        found = {cluster: paths for cluster, paths in facts.data.found.items() if cluster not in existing}
        if found:
            detail = "; ".join(f"cluster {cluster} in {', '.join(paths)}" for cluster, paths in found.items())
            checks.append(Check(node, name, "warning", printable(detail), remedy))
        if facts.data.errors:
            detail = printable(f"unknown: {'; '.join(facts.data.errors)}")
            checks.append(Check(node, name, "warning", detail, "Check the directory on the node yourself"))
        elif not found:
            checks.append(Check(node, name, "passed", "none"))
    return checks


def evaluate(survey: Survey) -> list[Check]:
    """Check the properties that were read from the nodes against Curve's requirements, and return all results."""
    checks = [Check("", "pod security", "passed", "privileged pods are allowed")]
    if len(survey) < _MIN_NODES:
        remedy = "Add nodes, or use charts/curve/values-single-node.yaml for a trial"
        checks.append(
            Check("", "nodes", "warning", f"{len(survey)} of the {_MIN_NODES} that replication needs", remedy)
        )
    clocks = [(each.clock_offset, each.clock_error) for each in survey.values() if isinstance(each, NodeFacts)]
    for node, facts in survey.items():
        if isinstance(facts, CurveError):
            checks.append(Check(node, "probe pod", "failed", facts.what, facts.todo))
        else:
            # The reference is the median node, because this computer's clock may be the wrong one.
            median_offset, median_error = sorted(clocks)[len(clocks) // 2]
            checks += _check_node(node, facts, median_offset, median_error)
    return checks


def check_limit_ranges(kubectl: Kubectl) -> Check:
    """Check that no LimitRange would limit the CPU or the memory of Curve's pods."""
    name = "resource limits"
    try:
        found = inventory.find_limit_ranges(kubectl.list(LimitRange), kubectl.namespace)
    except CurveError as error:
        return Check("", name, "warning", f"unknown: {error.what}", "Check the namespace's LimitRanges yourself")
    if found:
        return Check("", name, "failed", "; ".join(map(str, found)), catalog.remedy("limit_range"))
    return Check("", name, "passed", "no LimitRange limits CPU or memory")


def _check_node(node: str, facts: NodeFacts, reference_offset: float, reference_error: float) -> Iterator[Check]:
    def check(name: str, passed: bool, otherwise: Result, detail: str, remedy: str) -> Check:
        return Check(node, name, "passed", detail) if passed else Check(node, name, otherwise, detail, remedy)

    yield Check(node, "probe pod", "passed", "the image runs")
    yield Check(node, "IP family", "passed", ", ".join("IPv6" if ":" in each else "IPv4" for each in facts.addresses))
    for module, error in (("fuse", facts.fuse_error), ("loop", facts.loop_error)):
        yield check(f"{module} device", not error, "failed", error or "available", f"Load the kernel module {module}")
    remedy = "Upgrade to Linux 6.9, so that requests in flight survive the crash of a data process"
    yield check("kernel", bool(supports_fuse_resend(facts.kernel)), "warning", facts.kernel, remedy)
    directory = facts.kubelet_directory
    remedy = "Set csi.kubeletDir to the kubelet's --root-dir, which must be on a shared mount"
    is_usual = bool(_KUBELET_PATH.fullmatch(directory))
    yield check("kubelet directory", is_usual, "warning", directory or "unknown", remedy)
    if directory:
        remedy = f"Run `mount --make-rshared` for the mount that contains {directory} at every boot"
        yield check("mount propagation", facts.is_shared, "failed", "shared" if facts.is_shared else "private", remedy)
    enforcing = facts.is_selinux_enforcing
    remedy = "Curve is untested with SELinux. The node's policy must have the container type spc_t"
    yield check("SELinux", not enforcing, "warning", "enforcing" if enforcing else "not enforcing", remedy)
    remedy = f"Give Curve a blank disk, or a directory with more space. It leaves {KEEP_FREE:.0%} of a shared disk free"
    usable = facts.free_bytes - facts.total_bytes * KEEP_FREE
    detail = f"{format_size(facts.free_bytes)} of {format_size(facts.total_bytes)}"
    yield check("free space", usable >= _MIN_USABLE_BYTES, "warning", detail, remedy)
    if facts.write_error:
        yield Check(node, "sync latency", "failed", facts.write_error, "Choose a writable directory with --directory")
    else:
        detail = f"{facts.sync_seconds * 1000:.2f} ms"
        remedy = "Use a faster disk, because every write waits for a sync"
        yield check("sync latency", facts.sync_seconds <= _MAX_SYNC_SECONDS, "warning", detail, remedy)
    skew = facts.clock_offset - reference_offset
    margin = facts.clock_error + reference_error
    detail = f"{skew:+.1f} s (±{margin:.1f} s)"
    yield check(
        "clock skew", abs(skew) - margin <= _MAX_SKEW_SECONDS, "warning", detail, "Synchronize the clock with NTP"
    )


def suggest_values(survey: Survey, directory: str) -> dict[str, Any]:
    """Return the Helm values that the inspected nodes need: their kubelet directories and the data directory."""
    values: dict[str, Any] = {}
    found = Counter(each.kubelet_directory for each in survey.values() if isinstance(each, NodeFacts))
    # A compromised node could report any text, such as /etc/nologin. The chart would create that directory on all
    # nodes, and mount it into privileged pods.
    if kubelet := [path for path, _ in found.most_common() if _KUBELET_PATH.fullmatch(path)]:
        values["csi"] = {"kubeletDir": kubelet[0], "otherKubeletDirs": kubelet[1:]}
    if directory != DATA_DIRECTORY:
        values["cluster"] = {"spec": {"dataDir": directory}}
    return values


def to_findings(checks: Sequence[Check]) -> list[Finding]:
    """Convert the node checks that did not pass to findings of `kubectl curve doctor`.

    The check of free space is omitted, because an installed cluster has preallocated that space.
    """
    return [
        Finding(
            code="preflight_" + check.name.lower().replace(" ", "_"),
            severity=CRITICAL if check.result == "failed" else WARNING,
            subject=f"node/{check.node}" if check.node else "cluster",
            summary=f'The check "{check.name}" did not pass.',
            evidence=": ".join(filter(None, (check.node, check.detail))),
            remedy=check.remedy,
            runbook="how-to/kubectl-plugin.md#check-the-nodes",
        )
        for check in checks
        if check.result != "passed" and check.name != "free space"
    ]


def render(checks: Sequence[Check], values: Mapping[str, Any]) -> Group:
    """Render the checks, with one row for all nodes that have the same result, and then the Helm values."""
    styles = {"passed": "green", "warning": "yellow", "failed": "bold red"}
    groups: dict[tuple[str, str, str], list[Check]] = {}
    for check in checks:
        groups.setdefault((check.result, check.name, check.remedy), []).append(check)
    all_nodes = {check.node for check in checks if check.node}
    table = Table("RESULT", "CHECK", "NODES", "FOUND", box=None, pad_edge=False)
    for (result, name, remedy), group in groups.items():
        found = [names.abbreviate(list(dict.fromkeys(each.detail for each in group)))]
        if remedy:
            found.append(f"→ {remedy}")
        nodes = [each.node for each in group]
        where = "all" if set(nodes) == all_nodes else names.abbreviate(nodes)
        table.add_row(Text(result, styles[result]), name, where, Group(*found))
    lines = ["# Values for charts/curve", *yaml.safe_dump(values).splitlines()] if values else []
    return Group(table, "", *lines)
