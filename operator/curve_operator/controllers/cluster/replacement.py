"""Plan the replacement of both CAs, all certificates and the token keys after a leak.

The steps are those of a routine rotation, but each begins as soon as every pod has confirmed the previous one. No clock
is involved. This module changes only the CAs and the keyring; `secrets` and `etcd_ca` then update the certificates.
"""

from __future__ import annotations

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.controllers.cluster.etcd_ca import members_trust
from curve_operator.controllers.cluster.secrets import parse_authority, parse_keyring
from curve_operator.kube.secrets import data
from curve_operator.model.actions import (
    AdvanceReplacement,
    ConditionUpdate,
    IssueCertificate,
    Plan,
    StoreAuthority,
    StoreKeyring,
)
from curve_operator.model.observed import ObservedCluster, component_of, named_port
from curve_operator.model.replacement import (
    NEVER_REQUESTED,
    Phase,
    Replacement,
    has_compromised_taint,
    stored_replacement,
)
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_storage.telemetry.credentials import CredentialReport, digest
from curve_storage.untrusted import shell_word

CONDITION = "CredentialsReplaced"
_REPORTING_APPLICATIONS = (names.APPLICATION, names.STORE_APPLICATION, "curve-csi")
_REPORTED_FILES = ("ca.crt", "tls.crt", "keyring.json")
_GOALS = {
    Phase.DISTRIBUTING: "to trust the new keys",
    Phase.SWITCHING: "to use the new keys",
    Phase.REVOKING: "to refuse the old keys",
}


def plan_replacement(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> None:
    """Plan the next step of a replacement, and report its progress. `plan` must already have the other Secrets."""
    request = settings.credentials.request
    states = {name: stored_replacement(observed.get(Secret, name)) for name in _key_secrets(settings)}
    # A replacement that the removal of `spec.credentials` has caused ends in an equal state, but must be reported.
    if not request and all(state is NEVER_REQUESTED for state in states.values()):
        return
    phases = {name: state.phase if state.request == request else Phase.ISOLATING for name, state in states.items()}
    # A failed write can leave one Secret behind. The others wait for it.
    phase = min(phases.values(), key=lambda each: each.position)

    if problem := _find_unusable_keys(settings, observed, plan):
        _report_waiting(plan, Phase.ISOLATING if phase is Phase.REPLACED else phase, problem)
    elif exposure := _find_exposure(settings, observed):
        # Whatever keys the Secrets hold now have leaked as well, even if a replacement has ended.
        for name in (name for name, each in phases.items() if each is not Phase.ISOLATING):
            plan.add(AdvanceReplacement(name, Replacement(request, Phase.ISOLATING), f"waiting for {exposure}"))
        _report_waiting(plan, Phase.ISOLATING, exposure)
    elif phase is Phase.REPLACED:
        plan.conditions.append(ConditionUpdate(CONDITION, True, phase.value, _describe_result(settings, observed)))
    elif phase is not Phase.ISOLATING and (lagging := _find_lagging(settings, observed, plan, phase)):
        _report_waiting(plan, phase, f"{lagging} {_GOALS[phase]}")
    else:
        reason = f"replacing the credentials: the phase {phase.value} has ended"
        for name in (name for name, each in phases.items() if each is phase):
            plan.add(AdvanceReplacement(name, Replacement(request, phase.following), reason))
        _report_waiting(plan, phase, "the next phase to begin")


def is_pending(settings: ClusterSettings, observed: ObservedCluster) -> bool:
    """Return whether a replacement has been requested and has not ended."""
    return any(settings.credentials.is_pending_for(observed.get(Secret, name)) for name in _key_secrets(settings))


def must_confirm(settings: ClusterSettings, observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a replacement waits for a pod.

    A pod on a failed node cannot answer, and gets the current Secrets when the node returns.
    """
    node = observed.nodes_by_name.get(pod.spec.node_name)
    if node is None or not node.ready:
        return False
    if node.name in settings.credentials.compromised_nodes or has_compromised_taint(node.taints):
        return False
    return can_report(observed, pod)


def can_report(observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a pod is running with credentials of this cluster, and serves a report on them.

    The dashboard has no port for the report, and no I/O depends on it. A static pod cannot mount a Secret, so its
    labels achieve nothing.
    """
    if pod.metadata.labels.get(names.LABEL_NAME) not in _REPORTING_APPLICATIONS or not named_port(pod, "http"):
        return False
    return pod.status.phase == "Running" and bool(_mounted_secrets(observed, pod))


def _key_secrets(settings: ClusterSettings) -> list[str]:
    """Return the names of the Secrets whose keys are replaced."""
    return [settings.keyring_secret, *_authority_secrets(settings)]


def _authority_secrets(settings: ClusterSettings) -> list[str]:
    return [settings.ca_secret] if settings.etcd.external else [settings.ca_secret, settings.etcd_ca_secret]


def _mounted_secrets(observed: ObservedCluster, pod: Pod) -> list[Secret]:
    """Return those of the cluster's Secrets that a pod mounts."""
    found = (observed.get(Secret, name) for volume in pod.spec.volumes for name in volume.secret_names)
    return [secret for secret in found if secret is not None]


def _report_waiting(plan: Plan, phase: Phase, what: str) -> None:
    plan.conditions.append(ConditionUpdate(CONDITION, False, phase.value, f"waiting for {what}"))
    plan.wait_for(f"{what} (spec.credentials)")


def _find_unusable_keys(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> str:
    """Return what to wait for if the CAs or the keyring cannot be advanced in this reconcile, or ""."""
    unusable = [name for name in _authority_secrets(settings) if parse_authority(observed.get(Secret, name)) is None]
    if parse_keyring(observed.get(Secret, settings.keyring_secret), observed.created) is None:
        unusable.append(settings.keyring_secret)
    if unusable:
        return f"Secret {unusable[0]} to be created or repaired"
    is_rewritten = any(isinstance(action, StoreAuthority | StoreKeyring) for action in plan.actions)
    # A routine rotation after the end of a replacement must not make its condition False.
    return "the keys to be stored" if is_rewritten and is_pending(settings, observed) else ""


def _find_exposure(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return what must happen before no compromised node can read a new key, or "".

    Kubernetes lets a kubelet read the Secrets of every pod that is bound to its node, even of a terminating one. A
    kubelet can undo a cordon, but cannot remove a taint.
    """
    for name in sorted(settings.credentials.compromised_nodes):
        node = observed.nodes_by_name.get(name)
        if node is not None and not has_compromised_taint(node.taints):
            return (
                f"node {name} to be isolated: run `kubectl taint node {shell_word(name)} "
                f"{names.TAINT_COMPROMISED}:NoExecute`"
            )
        pods = [pod for pod in observed.credentials.pods if pod.spec.node_name == name]
        if exposing := sorted(pod.name for pod in pods if _gives_access_to_keys(settings, observed, pod)):
            return (
                f"the pods {names.abbreviate(exposing)} to leave node {name}, which could read the new keys through "
                "them: delete them with --force, and make sure that they do not tolerate the node's taint"
            )
    return ""


def _gives_access_to_keys(settings: ClusterSettings, observed: ObservedCluster, pod: Pod) -> bool:
    is_operator = pod.metadata.labels.get(names.LABEL_NAME) == "curve-operator"
    # The node can create a static pod with that label, but it has no service account.
    if is_operator and not pod.is_static:
        return True
    return any(secret.name != settings.trust_secret for secret in _mounted_secrets(observed, pod))


def _find_lagging(settings: ClusterSettings, observed: ObservedCluster, plan: Plan, phase: Phase) -> str:
    """Return who has not completed the current phase, or "" if everyone has."""
    if any(isinstance(action, IssueCertificate) for action in plan.actions):
        return "the Secrets of the certificates"
    lagging = sorted(
        pod.name
        for pod in observed.credentials.pods
        if must_confirm(settings, observed, pod) and not _has_confirmed(settings, observed, pod, phase)
    )
    if lagging:
        return f"the pods {names.abbreviate(lagging)}"
    if settings.etcd_ca_secret in _authority_secrets(settings):
        etcd_ca = parse_authority(observed.get(Secret, settings.etcd_ca_secret))
        if etcd_ca is None or not members_trust(observed, etcd_ca):
            return "the etcd members, which restart one at a time,"
    return ""


def _has_confirmed(settings: ClusterSettings, observed: ObservedCluster, pod: Pod, phase: Phase) -> bool:
    """Return whether a pod uses the current contents of its Secrets."""
    report = observed.credentials.reports.get(pod.name)
    if report is None:
        # A process that is not running reads the files when it starts.
        return any(each.state.running is None for each in pod.status.container_statuses)
    if component_of(pod) == "etcd":
        return phase is not Phase.SWITCHING or _is_signed_by(report, observed.get(Secret, settings.etcd_ca_secret))
    secrets = _mounted_secrets(observed, pod)
    contents = (data(secret, key) for secret in secrets for key in _REPORTED_FILES)
    if not all(digest(content) in report.digests for content in contents if content):
        return False
    # The certificate of a node is in no Secret. The node requests a new one when the CA that signs has changed.
    if phase is Phase.SWITCHING and any(secret.name == settings.trust_secret for secret in secrets):
        return _is_signed_by(report, observed.get(Secret, settings.ca_secret))
    return True


def _is_signed_by(report: CredentialReport, ca_secret: Secret | None) -> bool:
    authority = parse_authority(ca_secret)
    return authority is not None and all(tls.is_signed_by(each.encode(), authority) for each in report.certificates)


def _describe_result(settings: ClusterSettings, observed: ObservedCluster) -> str:
    result = "the old CAs, certificates and token keys are refused"
    compromised = settings.credentials.compromised_nodes
    failed = sorted(node.name for node in observed.nodes if not node.ready and node.name not in compromised)
    if failed:
        return f"{result}, except possibly on the nodes that are not ready: {names.abbreviate(failed)}"
    return result
