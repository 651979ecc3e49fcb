"""Plan the replacement of a cluster's credentials after a leak, which any change of `spec.credentials` requests.

Three *key Secrets* hold what is replaced: the cluster's certificate authority (CA), the CA of etcd, and the keyring
that signs tokens. All certificates follow from the CAs, and are planned elsewhere. Each key Secret records its phase:

    Phase          On entry                              Ends when
    Isolating      nothing changes                       no compromised node can read the Secrets any more
    Renaming       the Secrets are copied to new names   all pods have restarted, and the old names are deleted
    Distributing   new keys are added, but do not sign   all pods trust them
    Switching      the new keys sign                     all pods use them
    Revoking       the old keys are removed              all pods refuse them
    Replaced       nothing changes                       never

Isolating waits only for the administrator. Each of the next four phases also ends at a deadline, so that an intruder
cannot delay it (see `deadline`). If a compromised node gets access again, the replacement returns to Isolating.
"""

from datetime import timedelta

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.components.base import PlanContext
from curve_operator.controllers.cluster import confirmation, renaming
from curve_operator.controllers.cluster.deadline import RECORD_INTERVAL, count_wait, find_timeout, plan_forced_restarts
from curve_operator.controllers.cluster.secrets import parse_authority, parse_keyring
from curve_operator.etcd import member_list
from curve_operator.etcd.changes import format_time
from curve_operator.model.actions import (
    AdvanceReplacement,
    ConditionUpdate,
    IssueCertificate,
    Plan,
    RecordWait,
    RenameSecrets,
    StoreAuthority,
    StoreKeyring,
    StoreTrustBundle,
)
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.replacement import (
    NEVER_REQUESTED,
    Phase,
    Replacement,
    has_compromised_taint,
    stored_replacement,
)
from curve_operator.model.settings import ClusterSettings
from curve_storage.untrusted import shell_word

CONDITION = "CredentialsReplaced"
_GOALS = {
    Phase.DISTRIBUTING: "to trust the new keys",
    Phase.SWITCHING: "to use the new keys",
    Phase.REVOKING: "to refuse the old keys",
}


def plan_replacement(context: PlanContext, plan: Plan) -> None:
    """Plan the next step of a replacement, and report its progress.

    Call this after the routine changes of the Secrets have been added to `plan`, because it waits for them.
    """
    settings = context.settings
    observed = context.observed
    request = settings.credentials.request
    states = {name: stored_replacement(observed.get(Secret, name)) for name in settings.key_secrets}
    # `is` tells a Secret without a record from one whose keys were replaced because `spec.credentials` was removed.
    if not request and all(state is NEVER_REQUESTED for state in states.values()):
        return
    # A new request makes the replacement start again.
    phases = {name: state.phase if state.request == request else Phase.ISOLATING for name, state in states.items()}
    # A failed write can leave one Secret behind. The others wait for it.
    phase = min(phases.values(), key=lambda each: each.position)

    if problem := _find_unusable_keys(settings, observed, plan):
        _report_waiting(plan, Phase.ISOLATING if phase is Phase.REPLACED else phase, problem)
    elif exposure := _find_exposure(settings, observed):
        # The present keys and names have leaked as well, even if a replacement has ended.
        for name in (name for name, each in phases.items() if each is not Phase.ISOLATING):
            state = Replacement(request, Phase.ISOLATING, context.now)
            plan.add(AdvanceReplacement(name, state, f"waiting for {exposure}"))
        _report_waiting(plan, Phase.ISOLATING, exposure)
    elif phase is Phase.REPLACED:
        # A restore of the namespace can bring back Secrets with old names.
        plan.actions += renaming.plan_completion(settings, observed)
        plan.conditions.append(ConditionUpdate(CONDITION, True, phase.value, _describe_result(settings, observed)))
    elif phase is Phase.ISOLATING:
        # No exposure was found above, so the isolation is complete.
        plan.add(RenameSecrets("replacing the credentials: an intruder may be watching the Secrets"))
        _report_waiting(plan, phase, "the Secrets to be copied to new names")
    else:
        _plan_phase(context, plan, phase, {name: states[name] for name, each in phases.items() if each is phase})


def is_pending(settings: ClusterSettings, observed: ObservedCluster) -> bool:
    """Return whether a replacement has been requested and has not ended."""
    return any(settings.credentials.is_pending_for(observed.get(Secret, name)) for name in settings.key_secrets)


def _plan_phase(context: PlanContext, plan: Plan, phase: Phase, states: dict[str, Replacement]) -> None:
    """Wait for a phase that has a deadline, or begin the next one. `states` has the Secrets in this phase, by name."""
    now = context.now
    remaining = find_timeout(context, phase) - max(count_wait(state, now).waited for state in states.values())
    is_overdue = remaining <= timedelta()
    if unfinished := _plan_end_of_phase(context, plan, phase, is_overdue=is_overdue):
        what = _find_etcd_remedy(context) or unfinished
        deadline = "has passed" if is_overdue else f"is {format_time(now + remaining)}"
        _report_waiting(plan, phase, f"{what}; the deadline of this phase {deadline}")
        # After the deadline, each write would restart the pods again, because they would be older than their Secrets.
        if not is_overdue:
            plan.actions += [
                RecordWait(name, count_wait(state, now), f"replacing the credentials: the phase {phase.value} waits")
                for name, state in states.items()
                if abs(now - state.recorded) >= RECORD_INTERVAL
            ]
        return
    reason = f"replacing the credentials: the phase {phase.value} has ended"
    for name, state in states.items():
        plan.add(AdvanceReplacement(name, Replacement(state.request, phase.following, now), reason))
    _report_waiting(plan, phase, "the next phase to begin")


def _report_waiting(plan: Plan, phase: Phase, what: str) -> None:
    plan.conditions.append(ConditionUpdate(CONDITION, False, phase.value, f"waiting for {what}"))
    plan.wait_for(f"{what} (spec.credentials)")


def _find_unusable_keys(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> str:
    """Return what to wait for if a key Secret is missing, malformed or being rewritten by this plan, or ""."""
    unusable = [name for name in settings.authority_secrets if parse_authority(observed.get(Secret, name)) is None]
    if parse_keyring(observed.get(Secret, settings.keyring_secret), observed.created) is None:
        unusable.append(settings.keyring_secret)
    if unusable:
        return f"Secret {unusable[0]} to be created or repaired"
    is_rewritten = any(isinstance(action, StoreAuthority | StoreKeyring) for action in plan.actions)
    # A routine rotation after the end of a replacement must not make its condition False.
    return "the keys to be stored" if is_rewritten and is_pending(settings, observed) else ""


def _find_exposure(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return what must happen before no compromised node can get access to a Secret with a new name, or "".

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
    """Return whether a pod's node can read keys, through the pod's volumes or the token of its service account."""
    application = pod.metadata.labels.get(names.LABEL_NAME)
    # The operator may read all Secrets. The CSI controller may create a PersistentVolume that refers to any of them.
    is_csi_controller = application == "curve-csi" and pod.metadata.labels.get(names.LABEL_COMPONENT) == "controller"
    # The node can create a static pod with those labels, but it has no service account.
    if (application == "curve-operator" or is_csi_controller) and not pod.is_static:
        return True
    # The trust Secret holds only the certificates of the CAs, which are public.
    return any(secret.name != settings.trust_secret for secret in confirmation.mounted_secrets(observed, pod))


def _find_etcd_remedy(context: PlanContext) -> str:
    """Return what the administrator must do if the compromised nodes have taken etcd's quorum with them, or ""."""
    settings = context.settings
    voters = context.membership.voters
    lost = [each.name for each in voters if each.node in settings.credentials.compromised_nodes]
    if not lost or 2 * len(lost) < len(voters):
        return ""
    # The command needs a token, which exists only once the operator has seen the loss of the quorum.
    command = member_list.recreate_command(settings, context.membership)
    step = f"run `{command}`" if command else "power those nodes off, run the command that this message then shows"
    return (
        f"etcd to be recreated, because it has no quorum without {names.abbreviate(lost)} on the compromised nodes: "
        f"{step}, and restore a metadata backup from before the intrusion"
    )


def _plan_end_of_phase(context: PlanContext, plan: Plan, phase: Phase, *, is_overdue: bool) -> str:
    """Plan the deletions and restarts that end a phase, and return what it must still wait for, or ""."""
    settings = context.settings
    observed = context.observed
    awaits_rollouts = phase is Phase.RENAMING and not is_overdue
    if awaits_rollouts and (restarts := renaming.find_unfinished_restarts(settings, observed)):
        return restarts
    if completion := renaming.plan_completion(settings, observed):
        plan.actions += completion
        return "the Secrets with the old names, and the pods that mount them, to be deleted"
    if phase is Phase.RENAMING:
        # No key has changed yet.
        return ""
    if any(isinstance(action, IssueCertificate | StoreTrustBundle) for action in plan.actions):
        return f"the Secrets of the certificates {_GOALS[phase]}"
    if is_overdue:
        restarting = plan_forced_restarts(context, plan, phase)
        return f"{names.abbreviate(restarting)} to restart and {_GOALS[phase]}" if restarting else ""
    lagging = confirmation.find_lagging(settings, observed, phase)
    return f"{lagging} {_GOALS[phase]}" if lagging else ""


def _describe_result(settings: ClusterSettings, observed: ObservedCluster) -> str:
    result = "the old CAs, certificates and token keys are refused"
    compromised = settings.credentials.compromised_nodes
    failed = sorted(node.name for node in observed.nodes if not node.ready and node.name not in compromised)
    if failed:
        return f"{result}, except possibly on the nodes that are not ready: {names.abbreviate(failed)}"
    return result
