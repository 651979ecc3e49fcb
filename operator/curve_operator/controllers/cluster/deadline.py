"""Limit how long a phase of the replacement of leaked credentials waits, and plan its end at the deadline.

The replacement (see `replacement`) has four phases with deadlines. RENAMING moves the Secrets to new names,
DISTRIBUTING adds new keys, SWITCHING signs with them, and REVOKING removes the old ones. A pod *confirms* a phase by
reporting that it has loaded the keys of that phase.

Until its deadline, a phase keeps the cluster available: daemons restart one failure domain at a time while the others
are healthy, and the keys change only when all pods have confirmed. An intruder can prevent both, with the stolen
credentials or by flooding a port. After the deadline, the operator therefore relies only on the API server and the
kubelets of trusted nodes. That can pause I/O. It loses no data, because a daemon acknowledges only what is durable.

Only the time in which the operator works on a phase counts. Otherwise it would restart all pods together as soon as it
resumes after a pause or an outage. The count is kept in the Secrets, so making the operator restart does not reset it.
"""

from datetime import datetime, timedelta

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import Pod
from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.components.base import PlanContext
from curve_operator.controllers.cluster import confirmation
from curve_operator.model.actions import Apply, Delete, Plan
from curve_operator.model.observed import ObservedCluster, component_of, data_node, is_local, parse_time
from curve_operator.model.replacement import Phase, Replacement

PHASE_TIMEOUT = timedelta(minutes=10)
"""How long a phase waits. The kubelets update the pods' files, and etcd restarts, in a fraction of this time."""
TIME_PER_RESTART = timedelta(minutes=3)
"""How much longer the phase RENAMING waits for each step of its rolling restart that has begun."""
RECORD_INTERVAL = timedelta(minutes=1)
"""How often the operator records how long a phase has waited."""
MAX_COUNTED_GAP = 2 * RECORD_INTERVAL
"""The most time that counts between two records. In a longer gap, the operator cannot have been working throughout."""


def count_wait(state: Replacement, now: datetime) -> Replacement:
    """Return the state with the time since its record added to its wait."""
    # The gap is negative if the clock has been set back.
    gap = max(timedelta(), now - state.recorded)
    return Replacement(state.request, state.phase, now, state.waited + min(gap, MAX_COUNTED_GAP))


def find_timeout(context: PlanContext, phase: Phase) -> timedelta:
    """Return how long a phase may wait."""
    if phase is not Phase.RENAMING:
        return PHASE_TIMEOUT
    # The deadline is extended only for restarts that have begun. A large cluster can thus finish its restarts, but
    # gives an intruder who blocks them no more time than a small one. A StatefulSet's restart has begun (it is in
    # `moved`) when its template no longer mounts any Secret with an old name.
    objects = context.observed.objects
    superseded = set(context.settings.superseded_secrets(objects.of_kind(Secret)))
    moved = [
        each
        for each in objects.of_kind(StatefulSet)
        if all(superseded.isdisjoint(volume.secret_names) for volume in each.spec.template.spec.volumes)
    ]
    # The daemons of one kind on one node restart together.
    steps = {(component_of(each), is_local(each), data_node(each) or each.name) for each in moved}
    return PHASE_TIMEOUT + len(steps) * TIME_PER_RESTART


def plan_forced_restarts(context: PlanContext, plan: Plan, phase: Phase) -> list[str]:
    """Restart together the pods that may not have loaded the keys of an overdue phase.

    Returns the names of the etcd StatefulSets and of the other pods for which the phase must still wait.
    """
    waited_for = _plan_etcd_restarts(context, plan, phase)
    # The earlier phases need not restart a pod that has not confirmed. At worst, it loses its connections until its
    # files are updated. But the replacement must not be reported as complete while a pod may accept the old keys.
    if phase is Phase.REVOKING:
        waited_for += _plan_unconfirmed_restarts(context, plan)
    return sorted(set(waited_for))


def _plan_etcd_restarts(context: PlanContext, plan: Plan, phase: Phase) -> list[str]:
    """Restart the etcd members that were started with other CAs, because etcd loads them only at startup."""
    observed = context.observed
    if context.settings.etcd.external:
        return []
    # `trust` is a hash of the CAs that a member would load now. ANNOTATION_TRUST has the hash with which a pod was
    # created. Members with another hash get a new template, and their pods are deleted.
    trust = etcd.desired_trust(context)
    waited_for = []
    for manifest in etcd.member_workloads(context):
        live = context.workload(manifest["metadata"]["name"])
        if live is None or live.spec.replicas == 0:
            continue
        reason = f"{live.name} has not loaded the CAs by the deadline"
        if live.spec.template.metadata.annotations.get(names.ANNOTATION_TRUST, "") != trust:
            plan.add(Apply(manifest, reason))
            waited_for.append(live.name)
        for pod in observed.pods_of(live.name):
            # A terminating pod may date from before the replacement, when the annotation was empty too.
            if pod.metadata.annotations.get(names.ANNOTATION_TRUST, "") == trust and not pod.is_deleting:
                continue
            # A StatefulSet does not replace a pod that is not ready.
            if not pod.is_deleting:
                plan.add(Delete(Pod, pod.name, reason))
            # A pod with a hung disk never terminates. That may delay the final report, but not the revocation.
            must_wait = phase is Phase.REVOKING or not pod.is_deleting
            if must_wait and confirmation.is_on_usable_node(context.settings, observed, pod):
                waited_for.append(live.name)
    return waited_for


def _plan_unconfirmed_restarts(context: PlanContext, plan: Plan) -> list[str]:
    """Plan one restart of each pod that has not confirmed that it refuses the old credentials."""
    waited_for = []
    for pod in confirmation.list_unconfirmed(context.settings, context.observed, Phase.REVOKING):
        # The report of an etcd member does not show what it trusts.
        if component_of(pod) == etcd.NAME:
            continue
        is_restarted = _is_newer_than_its_secrets(context.observed, pod)
        if not is_restarted and not pod.is_deleting:
            plan.add(
                Delete(Pod, pod.name, f"{pod.name} has not confirmed by the deadline that it refuses the old keys")
            )
        # A restarted pod has started with the present Secrets, so its silence counts as a confirmation. If it has
        # sent a report and is still unconfirmed, that report shows the wrong keys, and the phase waits.
        if not is_restarted or pod.name in context.observed.credentials.reports:
            waited_for.append(pod.name)
    return waited_for


def _is_newer_than_its_secrets(observed: ObservedCluster, pod: Pod) -> bool:
    """Return whether a pod was created after the last change of its Secrets.

    All these times are from the API server's clock, with which the operator's may disagree.
    """
    secrets = (observed.objects.manifest_of(each) for each in confirmation.mounted_secrets(observed, pod))
    records = (record for secret in secrets for record in secret["metadata"].get("managedFields", ()))
    changes = [parse_time(record["time"]) for record in records if "time" in record]
    created = pod.metadata.creation_timestamp
    return bool(created) and all(change < parse_time(created) for change in changes)
