"""Find the PVCs that a command names, and the workloads that it stops and starts for them. This performs no I/O.

An *application* is a set of PVCs that switch to their new volumes during one stop, with the StatefulSets and
Deployments that use them.

When the command scales a workload to zero, it *marks* the workload with a label whose value, such as "3-replicas", says
how to start it again. An annotation would not do, because `kubectl rollout undo` resets the annotations of a Deployment
to those of an earlier revision.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kube.objects.workloads import StatefulSet, Workload
from curve_kubectl.migrate.state import Migration
from curve_operator.names import MIGRATION_KEY
from curve_storage.errors import FailedPrecondition, InvalidArgument, NotFound


class Kind(Enum):
    """What an argument of the command can name."""

    CLAIM = "pvc"
    STATEFUL_SET = "statefulset"
    DEPLOYMENT = "deployment"
    NAMESPACE = "namespace"


_OTHER_SPELLINGS = {"persistentvolumeclaim": "pvc", "sts": "statefulset", "deploy": "deployment", "ns": "namespace"}


class Subject(NamedTuple):
    """One argument of the command."""

    kind: Kind
    name: str


def parse_subject(text: str) -> Subject:
    """Parse an argument such as `statefulset/web`. Raises InvalidArgument."""
    word, _, name = text.partition("/")
    kind = next((each for each in Kind if each.value == _OTHER_SPELLINGS.get(word, word)), None)
    if kind is None or not name:
        raise InvalidArgument(
            f"cannot migrate {text!r}",
            todo="Use the form statefulset/NAME, deployment/NAME, namespace/NAME or pvc/NAME",
        )
    return Subject(kind, name)


@dataclass(frozen=True)
class NamespaceObjects:
    """The objects of the namespace whose PVCs are migrated.

    Attributes:
        volumes: The PersistentVolumes of the whole cluster, by name.
        migrations: The records of the unfinished migrations, by the name of the PVC, which may not exist at present.
    """

    claims: Mapping[str, PersistentVolumeClaim]
    workloads: Sequence[Workload]
    pods: Sequence[Pod]
    volumes: Mapping[str, PersistentVolume]
    migrations: Mapping[str, Migration]

    @property
    def claim_names(self) -> list[str]:
        return sorted(self.claims.keys() | self.migrations.keys())

    def volume_of(self, name: str) -> PersistentVolume | None:
        claim = self.claims.get(name)
        return self.volumes.get(claim.spec.volume_name) if claim else None


@dataclass(frozen=True)
class Application:
    """PVCs that are migrated together. Without `workloads`, the user stops and starts their pods."""

    claims: tuple[str, ...]
    workloads: tuple[Workload, ...] = ()


class Selection(NamedTuple):
    """The applications of a command, and by the name of each PVC that it leaves out, the reason."""

    applications: list[Application]
    omitted: dict[str, str]


def describe(workload: Workload) -> str:
    return f"{workload.resource.kind.lower()}/{workload.name}"


def find_replica(workload: Workload, claim: str) -> str | None:
    """Return the ordinal of the pod that has a PVC, "" if all pods of the workload share it, or None if none has it."""
    for template in workload.spec.volume_claim_templates:
        if match := re.fullmatch(rf"{re.escape(template.name)}-{re.escape(workload.name)}-(\d+)", claim):
            return match[1]
    sources = (each.persistent_volume_claim for each in workload.spec.template.spec.volumes)
    return "" if any(each and each.claim_name == claim for each in sources) else None


def owns(workload: Workload, pod: Pod) -> bool:
    """Return whether scaling a workload to zero deletes a pod."""
    owner = pod.metadata.controller
    if owner is None:
        return False
    if isinstance(workload, StatefulSet):
        return owner.uid == workload.uid
    # A ReplicaSet leaves behind the pods that have ended, such as evicted ones.
    if pod.has_ended:
        return False
    return (owner.kind, owner.name) == ("ReplicaSet", f"{workload.name}-{pod.metadata.labels.get('pod-template-hash')}")


def select(subjects: Sequence[Subject], objects: NamespaceObjects, *, is_shared: bool | None) -> Selection:
    """Return the applications that the arguments name. Raises NotFound for a workload that does not exist.

    `is_shared` says whether the new class provides shared files, and is None if the command names no class.
    """
    is_whole = any(each.kind is Kind.NAMESPACE for each in subjects)
    by_name = {describe(each): each for each in objects.workloads}
    named = [f"{each.kind.value}/{each.name}" for each in subjects if each.kind in (Kind.STATEFUL_SET, Kind.DEPLOYMENT)]
    if missing := [each for each in named if each not in by_name]:
        raise NotFound(f"cannot migrate {missing[0]}, which does not exist", todo="Check its name, and --namespace")
    workloads = [each for name, each in by_name.items() if is_whole or name in named]
    claims = {each.name for each in subjects if each.kind is Kind.CLAIM}
    omitted = {}
    for name in objects.claim_names:
        if name not in claims and (is_whole or any(find_replica(each, name) is not None for each in workloads)):
            if reason := _explain_omission(name, objects, is_shared):
                omitted[name] = reason
            else:
                claims.add(name)
    return Selection(_group_into_applications(sorted(claims), workloads), omitted)


def _group_into_applications(claims: Sequence[str], workloads: Sequence[Workload]) -> list[Application]:
    """Begin with one application for each PVC, and merge those whose PVCs are used by the same workload.

    A marked workload gets an application even if none of its PVCs is left to migrate, so that it is started again.
    """
    applications = [Application((name,)) for name in claims]
    # An operator would undo the scaling of its workload, and knows better how to stop its database.
    for workload in (each for each in workloads if each.metadata.controller is None):
        used = [each for each in applications if any(find_replica(workload, name) is not None for name in each.claims)]
        if used or is_marked(workload):
            joined = Application(
                tuple(sorted(name for each in used for name in each.claims)),
                (*(other for each in used for other in each.workloads), workload),
            )
            applications = [*(each for each in applications if each not in used), joined]
    return applications


def _explain_omission(name: str, objects: NamespaceObjects, is_shared: bool | None) -> str:
    """Return why a PVC of a workload or namespace stays where it is, or "" if it is migrated."""
    if name in objects.migrations:
        return ""
    claim = objects.claims[name]
    if not claim.spec.volume_name:
        return "it has no volume"
    if any(each.kind == "Pod" and each.controller for each in claim.metadata.owner_references):
        return "it is deleted with its pod"
    needs_shared = claim.spec.volume_mode != "Block" and bool(
        {"ReadWriteMany", "ReadOnlyMany"} & set(claim.spec.access_modes)
    )
    if is_shared is None or needs_shared == is_shared:
        return ""
    if needs_shared:
        return "several nodes can mount it, so it needs a class such as curve-fs"
    return "it needs no shared file system. To move it there anyway, name it as pvc/NAME"


def is_marked(workload: Workload) -> bool:
    """Return whether a command has stopped a workload, and has not finished starting it again."""
    return MIGRATION_KEY in workload.metadata.labels


def is_stopped(workload: Workload) -> bool:
    """Return whether a command has stopped a workload, and nothing has started it since."""
    return is_marked(workload) and workload.spec.replicas == 0


def _read_replicas(workload: Workload) -> int:
    """Return the replicas that a marked workload had before it was stopped."""
    match = re.fullmatch(r"(\d+)-replicas", workload.metadata.labels[MIGRATION_KEY])
    if match is None:
        raise InvalidArgument(
            f"cannot read the label {MIGRATION_KEY} of {describe(workload)}",
            todo="Remove the label, and scale the workload yourself",
        )
    return int(match[1])


def _deletes_claims(workload: Workload) -> bool:
    return workload.spec.persistent_volume_claim_retention_policy.when_scaled == "Delete"


def check_stop(workload: Workload) -> None:
    """Raise FailedPrecondition if scaling a workload to zero would delete its PVCs.

    The command cannot safely suspend that policy, because a deployment tool may restore it while the pods terminate.
    """
    if workload.spec.replicas and _deletes_claims(workload):
        raise FailedPrecondition(
            "cannot stop it for the migration, because Kubernetes would delete its PVCs",
            where=f"{workload.namespace}/{describe(workload)}",
            todo="Set persistentVolumeClaimRetentionPolicy.whenScaled to Retain in its manifest or Helm values, apply "
            "that, and repeat the command. You can change it back after the migration",
        )


def plan_stop(workload: Workload, *, is_repeated: bool) -> Manifest | None:
    """Return the patch that scales a workload to zero and keeps its PVCs, or None if nothing is left to change.

    `is_repeated` says that this command has stopped the workload before, so the number in its label is still valid even
    if something has scaled it up since. The label of an earlier command counts only if the workload is still stopped.
    """
    if workload.spec.replicas == 0 and not (is_marked(workload) and _deletes_claims(workload)):
        return None
    is_label_valid = is_stopped(workload) or (is_repeated and is_marked(workload))
    replicas = max(workload.spec.replicas, _read_replicas(workload) if is_label_valid else 0)
    # The policy may have changed since `check_stop`. Only the user knows when it is safe to restore it.
    policy = {"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Retain"}} if _deletes_claims(workload) else {}
    return {"metadata": {"labels": {MIGRATION_KEY: f"{replicas}-replicas"}}, "spec": {"replicas": 0, **policy}}


def find_stalled_pod(workload: Workload, pods: Sequence[Pod]) -> Pod | None:
    """Return the pod that a stopped StatefulSet must delete next, if it would wait for that pod to become ready.

    With the policy OrderedReady, it does so while a pod with a lower ordinal is not ready either. The last members of a
    database that has lost its quorum never become ready.
    """
    is_scaled_down = workload.spec.replicas == 0 and workload.status.observed_generation == workload.metadata.generation
    if not (isinstance(workload, StatefulSet) and is_scaled_down):
        return None
    # The names differ only in their ordinals.
    own = sorted((each for each in pods if owns(workload, each)), key=lambda each: (len(each.name), each.name))
    if not own or own[-1].is_ready or own[-1].is_deleting or all(each.is_ready for each in own[:-1]):
        return None
    return own[-1]


def plan_restart(workload: Workload) -> Manifest | None:
    """Return the patch that gives a stopped workload its replicas again, or None if nothing is left to restore."""
    replicas = _read_replicas(workload) if is_stopped(workload) else 0
    return {"spec": {"replicas": replicas}} if replicas else None
