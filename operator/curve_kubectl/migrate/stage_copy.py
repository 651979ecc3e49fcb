"""Plan the stage of a migration in which a pod copies the data. This performs no I/O.

The pod copies the *source*, which is the PVC's old PersistentVolume, to a new one, the *target*. It runs in Curve's
namespace, and reaches the two volumes through temporary PVCs. The stage ends when the migration's record on the source
names the *destination*, which is the volume that the PVC will have.
"""

from __future__ import annotations

from msgspec.structs import replace

from curve_kube.objects.storage import PersistentVolume
from curve_kubectl.migrate import checks, manifests
from curve_kubectl.migrate.state import (
    Migration,
    Observed,
    Request,
    has_existed_before_claim,
    phase_of,
    policy_of,
)
from curve_kubectl.migrate.steps import (
    Step,
    build_claims,
    delete_object,
    explain_cancelling,
    find_original,
    reserve_volume,
    summarize_claim,
    wait_for_deletion,
    write_record,
)
from curve_operator.names import MIGRATION_TARGET_KEY
from curve_storage.errors import FailedPrecondition


def plan_copy(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration, *, retry: bool
) -> Step:
    """Return the next step towards a verified copy, and finally the one that makes the copy the destination."""
    # A pod may have started between the checks and the first update of the source.
    if users := checks.find_users(request, observed):
        return wait_for_deletion(users)
    # `--back-to` names a volume that the PVC had earlier. It needs no copy, and becomes the destination at once.
    if migration.back_to:
        return _record_destination(observed, source, migration, migration.back_to, "Retain", "no pod uses the PVC")
    source_claim = observed.temporary_claims.get(migration.source_claim)
    if step := reserve_volume(request, source, request.curve_namespace, migration.source_claim, source_claim):
        return step
    pod = observed.temporary_pods.get(migration.pod)
    for item in build_claims(request, source, migration):
        if item["metadata"]["name"] not in observed.temporary_claims:
            # The result of a pod says nothing about a volume that is created after it.
            if pod:
                return delete_object(pod, "repeating the copy, because a temporary PVC has been deleted")
            return Step("create", f"creating the temporary PVCs in {request.curve_namespace}", item)
    # The copy erases what its target holds, so its pod is created only when that is known to be a new volume.
    target = observed.volume_of(observed.temporary_claims[migration.target_claim])
    binding_pod = observed.temporary_pods.get(migration.binding_pod)
    if target is None:
        # A class with WaitForFirstConsumer provisions only for a pod, so a pod that does nothing stands in.
        if binding_pod is None:
            return Step("create", "waiting for the new volume.", manifests.build_binding_pod(request, migration))
        return Step("wait", "waiting for the new volume.", warning=observed.pod_warning)
    if has_existed_before_claim(target):
        raise FailedPrecondition(
            f"cannot copy to pv/{target.name}: Kubernetes has chosen this existing volume instead of a new one",
            todo="Cancel the migration, which retains that volume with its data, and start it again. "
            f"{explain_cancelling(request, source)}",
        )
    if ending := [f"{request.curve_namespace}/{each.name}" for each in (binding_pod, pod) if each and each.is_deleting]:
        return wait_for_deletion(ending)
    if binding_pod:
        return delete_object(binding_pod, f"the new volume is pv/{target.name}")
    return _run_copy(request, observed, source, migration, target, retry=retry)


def _run_copy(
    request: Request,
    observed: Observed,
    source: PersistentVolume,
    migration: Migration,
    target: PersistentVolume,
    *,
    retry: bool,
) -> Step:
    """Return the step that starts the pod, waits for it or accepts its result. `retry` replaces a failed pod."""
    pod = observed.temporary_pods.get(migration.pod)
    if pod is None:
        manifest = manifests.build_copy_pod(request, migration, source, target.name)
        return Step("create", "creating the pod that copies", manifest)
    if pod.metadata.annotations.get(MIGRATION_TARGET_KEY) != target.name:
        return delete_object(pod, "repeating the copy, because the new volume has been replaced")
    if phase_of(pod) == "Failed":
        if retry:
            return delete_object(pod, "repeating the copy, which has failed")
        raise FailedPrecondition(
            f"the copy has failed: {pod.status.message or observed.pod_report or observed.pod_warning}",
            todo=f"The old volume is unchanged. Repeat the command to try again. {explain_cancelling(request, source)}",
        )
    if phase_of(pod) == "Succeeded":
        # Data that was retained stays so. Otherwise the new volume keeps the policy of its class.
        policy = "Retain" if migration.source_policy == "Retain" else policy_of(target)
        return _record_destination(observed, source, migration, target.name, policy, observed.pod_report or "copied")
    if phase_of(pod) == "Pending":
        return Step("wait", f"waiting for the pod {migration.pod} to start.", warning=observed.pod_warning)
    return Step("wait", observed.pod_report or "copying", warning=observed.pod_warning)


def _record_destination(
    observed: Observed, source: PersistentVolume, migration: Migration, destination: str, policy: str, message: str
) -> Step:
    """Return the step that records the destination and its reclaim policy, which ends the copy stage."""
    # The labels and owners of the PVC may have changed during a long copy.
    if find_original(observed, migration):
        migration = replace(migration, claim=summarize_claim(observed))
    return write_record(source, replace(migration, destination=destination, destination_policy=policy), message)
