"""Report the progress of a change of `spec.tls.mode`.

The mode is a key of the client ConfigMap, which every daemon and driver mounts. The kubelets update the file, and each
process then closes the connections that the change affects. The operator only asks the pods whether they have done so.
A cluster that has always been encrypted has no such condition.
"""

from curve_kube.objects.core import ConfigMap
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.controllers.cluster.confirmation import can_report
from curve_operator.model.actions import ConditionUpdate, Plan
from curve_operator.model.observed import ObservedCluster, component_of
from curve_operator.model.settings import ClusterSettings
from curve_storage.startup.tls_mode import FILE_NAME, TlsMode

CONDITION = "TlsModeApplied"
_DATA_SERVERS = ("chunkserver", "metaserver", names.OBJECT_SERVER)
_APPLIED = {
    TlsMode.ENCRYPT: ConditionUpdate(CONDITION, True, "Encrypted", "all connections are encrypted"),
    TlsMode.AUTHENTICATE_ONLY: ConditionUpdate(
        CONDITION, True, "AuthenticatedOnly", "data connections are authenticated, but not encrypted"
    ),
}


def plan_tls_mode(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> None:
    """Add the condition that says whether all pods use the mode of the spec."""
    mode = settings.tls_mode
    is_changing = is_pending(settings, observed)
    if is_changing and (lagging := _find_lagging(settings, observed)):
        what = f"{lagging} to use the TLS mode {mode}"
        plan.conditions.append(ConditionUpdate(CONDITION, False, "Changing", f"waiting for {what}"))
        plan.wait_for(what)
    elif is_changing or any(each.type == CONDITION for each in observed.status.conditions):
        plan.conditions.append(_APPLIED[mode])


def is_pending(settings: ClusterSettings, observed: ObservedCluster) -> bool:
    """Return whether the pods have yet to confirm the mode of the spec."""
    if _published_mode(settings, observed) != settings.tls_mode:
        return True
    reported = next((each for each in observed.status.conditions if each.type == CONDITION), None)
    if reported is None:
        return settings.tls_mode is not TlsMode.ENCRYPT
    # The operator may have been stopped after it had published the mode, but before it had updated the status.
    return reported.reason != _APPLIED[settings.tls_mode].reason


def must_confirm(settings: ClusterSettings, observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a change of the mode waits for a pod.

    A server can keep running on a node that is not ready, and its kubelet may not update the mode. It must therefore
    confirm a return to encryption wherever it runs. A client there need not, because it cannot stay unencrypted alone.
    """
    # `can_report` means that the pod is running and serves an HTTP report on its credentials, which includes the mode.
    if component_of(pod) == "etcd" or not can_report(observed, pod):
        return False
    if settings.tls_mode is TlsMode.ENCRYPT and component_of(pod) in _DATA_SERVERS:
        return True
    node = observed.nodes_by_name.get(pod.spec.node_name)
    return node is not None and node.ready


def _published_mode(settings: ClusterSettings, observed: ObservedCluster) -> str:
    published = observed.get(ConfigMap, settings.client_config)
    return published.data.get(FILE_NAME, TlsMode.ENCRYPT) if published is not None else TlsMode.ENCRYPT


def _find_lagging(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return who does not use the mode of the spec yet, or "" if everyone does."""
    if _published_mode(settings, observed) != settings.tls_mode:
        return f"ConfigMap {settings.client_config}"
    lagging = sorted(
        pod.name
        for pod in observed.credentials.pods
        if must_confirm(settings, observed, pod) and not _has_confirmed(settings, observed, pod)
    )
    return f"the pods {names.abbreviate(lagging)}" if lagging else ""


def _has_confirmed(settings: ClusterSettings, observed: ObservedCluster, pod: Pod) -> bool:
    report = observed.credentials.reports.get(pod.name)
    if report is None:
        # A process that is not running has no connections, and reads the mode when it starts.
        statuses = pod.status.container_statuses
        return bool(statuses) and all(each.state.running is None for each in statuses)
    if settings.tls_mode is TlsMode.ENCRYPT and report.cleartext_connections:
        return False
    return report.tls_mode == settings.tls_mode
