"""Plan the stage of a migration in which a pod copies the data. This performs no I/O.

The pod copies the *source*, which is the PVC's old PersistentVolume, to a new one, the *target*. It runs in Curve's
namespace, and reaches the two volumes through temporary PVCs. The stage ends when the migration's record on the source
names the *destination*, which is the volume that the PVC will have.

1. While the PVC is *in service*, it still has the source, and the application's pods run. If the source allows it, a
   pod already copies the data. This is the *first pass*. A PersistentVolume binds to only one PVC, so this pod reads
   through the *alias*, a second PersistentVolume for the same storage.
2. When the application's pods have stopped, the source is taken away from the PVC, and the pod of the first pass is
   deleted. It leaves a file on the target that says what it has verified.
3. When no node uses the source any more, a new pod makes the *last pass*. The old pod cannot do that, because its mount
   may have lost its device at any time, and would then show old files without an error.

The *binding pod*, or *idle pod*, copies nothing. It makes a class with WaitForFirstConsumer provision the target. If
there is a first pass, it also keeps the target mounted between the two passes, so that the last pass starts sooner.

`plan.choose_step` calls `plan_copy` for one step at a time. A step with the action "ready" means that it is time to
stop the application. `observed.pod_report` is the last line in the log of the pod that copies. `release.await_release`
returns None once the nodes have confirmed that no deleted pod can still write to the source, and until then a step that
asks them or waits.
"""

from msgspec.structs import replace

from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume
from curve_kubectl.migrate import checks, manifests, release
from curve_kubectl.migrate.state import (
    LIVE_OPTION,
    READY_REPORT,
    TOO_SMALL_REPORT,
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
    take_source,
    wait_for_deletion,
    write_record,
)
from curve_operator import names
from curve_operator.names import MIGRATION_TARGET_KEY
from curve_storage.errors import FailedPrecondition


def plan_copy(
    request: Request,
    observed: Observed,
    source: PersistentVolume,
    migration: Migration,
    *,
    retry: bool,
    until_ready: bool,
) -> Step:
    """Return the next step towards a verified copy, and finally the one that makes the copy the destination.

    Args:
        retry: Whether to replace a pod that has failed, instead of raising FailedPrecondition.
        until_ready: Whether to go only as far as is possible while the application runs.
    """
    if migration.is_in_service:
        return _plan_in_service(request, observed, source, migration, retry=retry, until_ready=until_ready)
    users = checks.find_users(request, observed)
    # A pod may have started just before the source was taken away.
    if users:
        return Step("ready", "pods still have the PVC") if until_ready else wait_for_deletion(users)
    pod = observed.temporary_pods.get(migration.pod)
    if pod and _makes_first_pass(pod) and not pod.is_deleting:
        return delete_object(pod, "ending the first pass")
    # `--back-to` names a volume that the PVC had earlier. It needs no copy, and becomes the destination at once.
    if migration.back_to:
        return _record_destination(observed, source, migration, migration.back_to, "Retain", "no pod uses the PVC")
    # Phase 3: let the temporary PVC bind to the source itself, and make the last pass.
    source_claim = observed.temporary_claims.get(migration.source_claim)
    if step := reserve_volume(request, source, request.curve_namespace, migration.source_claim, source_claim):
        return step
    return _advance_pod(request, observed, source, migration, retry=retry)


def _makes_first_pass(pod: Pod) -> bool:
    return any(LIVE_OPTION in each.command for each in pod.spec.containers)


def _plan_in_service(
    request: Request,
    observed: Observed,
    source: PersistentVolume,
    migration: Migration,
    *,
    retry: bool,
    until_ready: bool,
) -> Step:
    """Return the next step while the PVC still has the source, and finally the one that takes the source away."""
    # A deleted PersistentVolume lasts only while it is bound. Taking it from the PVC would remove it with the record.
    if source.is_deleting:
        raise FailedPrecondition(
            f"cannot continue the migration, because pv/{source.name} is being deleted",
            todo="The PVC keeps its data, and the volume's reclaim policy Retain preserves it. Copy the files into a "
            f"new PVC yourself. {explain_cancelling(request, source)}",
        )
    # The switch deletes only the original PVC, so it would be refused once the application has been stopped.
    if observed.claim and observed.claim.spec.volume_name == source.name and not find_original(observed, migration):
        raise FailedPrecondition(
            f"cannot continue the migration, because the PVC has been created again for pv/{source.name}",
            todo=f"Cancel the migration, and start it again. {explain_cancelling(request, source)}",
        )
    users = checks.find_users(request, observed)
    if not users and not until_ready:
        pod = observed.temporary_pods.get(migration.pod)
        # The last pass trusts the file on the target only if its writer has watched the application stop. An earlier
        # pod's file may have missed changes, but the present pod deletes that file before it logs its first report.
        is_watching = pod is not None and phase_of(pod) == "Running" and not pod.is_deleting and observed.pod_report
        # An application pod that was deleted by force may still write. The first pass must run until that has ended.
        if is_watching and (step := release.await_release(request, observed, source, migration)):
            return step
        return take_source(request, source, replace(migration, has_watched_stop=bool(is_watching)))
    message = f"waiting until these pods have been stopped and deleted: {names.abbreviate(users)}"
    # Only a new number of pods counts as progress, because a CronJob creates pods with new names for ever.
    waiting = Step("wait", message, milestone=f"{len(users)} pods")
    # It is too late to begin a first pass. One that is running must outlast these pods, to see their last changes.
    if not until_ready and all(each.is_deleting for each in observed.pods if each.name in users):
        return waiting
    if migration.has_first_pass:
        step = _create_alias(request, observed, source, migration)
        step = step or _advance_pod(request, observed, source, migration, retry=retry)
        if step.action != "ready":
            return step
    if not until_ready:
        return waiting
    # A node that would hold up the last pass should be found while the application still runs.
    ready = Step("ready", READY_REPORT if migration.has_first_pass else "the copy begins when its pods stop")
    return release.await_release(request, observed, source, migration) or ready


def _create_alias(request: Request, observed: Observed, source: PersistentVolume, migration: Migration) -> Step | None:
    """Return the step that creates the alias or lets its temporary PVC bind to it, or None if neither is needed.

    This also recovers from a deletion of the alias or of that PVC.
    """
    if alias := observed.volumes.get(migration.alias_volume):
        claim = observed.temporary_claims.get(migration.alias_claim)
        return reserve_volume(request, alias, request.curve_namespace, migration.alias_claim, claim)
    if observed.source_manifest is None:
        return Step("wait", f"reading pv/{source.name}")
    manifest = manifests.build_alias_volume(request, migration, observed.source_manifest)
    return Step("create", f"creating a second PersistentVolume for the data of pv/{source.name}", manifest)


def _advance_pod(
    request: Request, observed: Observed, source: PersistentVolume, migration: Migration, *, retry: bool
) -> Step:
    """Return the next step for the pod and its volumes. It is "ready" once the first pass is complete."""
    pod = observed.temporary_pods.get(migration.pod)
    for item in build_claims(request, source, migration):
        if item["metadata"]["name"] not in observed.temporary_claims:
            # The result of a pod says nothing about a volume that is created after it.
            if pod and not pod.is_deleting:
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
    if pod and pod.is_deleting:
        return wait_for_deletion([f"{request.curve_namespace}/{pod.name}"])
    if binding_pod and not migration.has_first_pass:
        if binding_pod.is_deleting:
            return wait_for_deletion([f"{request.curve_namespace}/{binding_pod.name}"])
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
        if step := release.await_release(request, observed, source, migration):
            return step
        manifest = manifests.build_copy_pod(request, migration, target.name)
        return Step("create", "creating the pod that copies", manifest)
    if pod.metadata.annotations.get(MIGRATION_TARGET_KEY) != target.name:
        return delete_object(pod, "repeating the copy, because the new volume has been replaced")
    if phase_of(pod) == "Failed":
        # Only the volume grows. The PVC keeps its requested size, so that the user's manifests stay valid.
        if observed.pod_report.startswith(TOO_SMALL_REPORT) and not (migration.size or migration.is_enlarged):
            message = "starting again with a larger volume, because the file system needs space of its own"
            return write_record(source, replace(migration, is_enlarged=True), message)
        if retry:
            return delete_object(pod, "repeating the copy, which has failed")
    # The idle pod keeps the target mounted only for the start of the last pass. A repeated copy needs a new mount.
    is_idle_pod_useful = phase_of(pod) == "Pending" or (migration.is_in_service and not pod.has_ended)
    idle_pod = observed.temporary_pods.get(migration.binding_pod)
    if idle_pod and not idle_pod.is_deleting and not is_idle_pod_useful:
        return delete_object(idle_pod, f"the new volume is pv/{target.name}")
    if phase_of(pod) == "Failed":
        raise FailedPrecondition(
            f"the copy has failed: {pod.status.message or observed.pod_report or observed.pod_warning}",
            todo=f"The old volume is unchanged. Repeat the command to try again. {explain_cancelling(request, source)}",
        )
    if phase_of(pod) == "Succeeded":
        if migration.is_in_service:
            return delete_object(pod, "repeating the copy, which has ended while the application could still write")
        # Data that was retained stays so. Otherwise the new volume keeps the policy of its class.
        policy = "Retain" if migration.source_policy == "Retain" else policy_of(target)
        return _record_destination(observed, source, migration, target.name, policy, observed.pod_report or "copied")
    if phase_of(pod) == "Pending":
        return Step("wait", f"waiting for the pod {migration.pod} to start.", warning=observed.pod_warning)
    if migration.is_in_service and observed.pod_report.startswith(READY_REPORT):
        return Step("ready", READY_REPORT)
    return Step("wait", observed.pod_report or "copying", warning=observed.pod_warning)


def _record_destination(
    observed: Observed, source: PersistentVolume, migration: Migration, destination: str, policy: str, message: str
) -> Step:
    """Return the step that records the destination and its reclaim policy, which ends the copy stage."""
    # The labels and owners of the PVC may have changed during a long copy.
    if find_original(observed, migration):
        migration = replace(migration, claim=summarize_claim(observed))
    return write_record(source, replace(migration, destination=destination, destination_policy=policy), message)
