"""Find the reasons for which a migration must not begin, before anything is changed.

A migration copies the *source*, which is the PVC's present PersistentVolume, to a new volume, and then creates the PVC
again on that. The source is retained as an *old volume*, to which `--back-to` can return. While the migration runs, the
source is reserved for a temporary PVC in Curve's namespace, and an annotation on it holds the *record* of the progress.
These checks run only while there is no record. See `plan` for the steps.

`Request` has the command's options, and `Observed` the objects read from Kubernetes. In the latter, `labelled` has the
PersistentVolumes that migrations of this PVC have marked, and `drivers` says for each of Curve's CSI drivers whether it
provides shared files. `source_kind.lacks_node` means that the source is a `hostPath` or `local` volume whose affinity
does not say which node has it. Each node may then have other files, or none, at that path.
"""

import json

from curve_kube.objects.meta import ObjectReference
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kube.replication import SiteStatus
from curve_kubectl.migrate.manifests import capacity_of
from curve_kubectl.migrate.state import (
    SOURCE_CLAIM,
    Observed,
    Request,
    claim_ref_of,
    class_of,
    is_being_reclaimed,
    is_reserved_for,
    phase_of,
)
from curve_operator import names
from curve_operator.inventory import parse_bytes
from curve_storage.errors import FailedPrecondition, InUse, InvalidArgument, NotFound, ResourceExhausted
from curve_storage.untrusted import shell_word


def find_users(request: Request, observed: Observed) -> list[str]:
    """Return the names of the scheduled pods that use the PVC to be migrated.

    Completed pods are included, because they also prevent the deletion of the PVC.
    """
    return [pod.name for pod in observed.pods if pod.spec.node_name and request.name in pod.claim_names]


def _list_application_nodes(request: Request, observed: Observed) -> list[str]:
    users = find_users(request, observed)
    return sorted({pod.spec.node_name for pod in observed.pods if pod.name in users and phase_of(pod) == "Running"})


def find_application_node(request: Request, observed: Observed) -> str:
    """Return a node on which a running pod has mounted the source, or "" if there is none or it is ambiguous."""
    nodes = _list_application_nodes(request, observed)
    # The pods on different nodes use different directories, so no node can be chosen.
    if observed.source_kind.lacks_node and len(nodes) > 1:
        return ""
    return request.node if request.node in nodes else min(nodes, default="")


def find_source(request: Request, observed: Observed) -> tuple[PersistentVolumeClaim, PersistentVolume]:
    """Return the PVC and its PersistentVolume. Raises NotFound or FailedPrecondition."""
    claim = observed.claim
    source = observed.volume_of(observed.claim)
    if claim is None:
        raise NotFound("cannot migrate a PVC that does not exist", todo="Check its name, and --namespace")
    # `source` is set only if the PVC and its volume refer to each other. `volume` is the one that the PVC names, even
    # if it is reserved for another PVC, which is `holder`.
    volume = observed.volumes.get(claim.spec.volume_name)
    holder = claim_ref_of(volume) if volume else ObjectReference()
    # The first step writes this reservation and the record in one update. A reservation without a record therefore
    # means that something has removed the annotation.
    if volume and holder.namespace == request.curve_namespace and SOURCE_CLAIM.fullmatch(holder.name):
        patch = {"spec": {"claimRef": {"namespace": claim.namespace, "name": claim.name, "uid": claim.uid}}}
        raise FailedPrecondition(
            f"cannot continue the migration, because something has removed its record from pv/{volume.name}",
            todo="Suspend the tool that manages the PersistentVolume. Then give the volume back to the PVC, and start "
            f"again: kubectl patch pv {shell_word(volume.name)} --patch {shell_word(json.dumps(patch))}",
        )
    if source is None:
        raise FailedPrecondition(
            "cannot migrate a PVC that is not bound to a volume", todo="See why with kubectl describe pvc"
        )
    if claim.is_deleting or source.is_deleting:
        raise FailedPrecondition(
            "cannot migrate a PVC while it or its PersistentVolume is being deleted",
            todo=f"To keep the data, set the reclaim policy of pv/{source.name} to Retain",
        )
    return claim, source


def check_start(request: Request, observed: Observed, claim: PersistentVolumeClaim, source: PersistentVolume) -> None:
    """Raise a CurveError if the migration would fail later, or would not be safe."""
    _check_replication(request, observed)
    if request.back_to:
        _check_old_volume(request, observed)
    else:
        _check_class(request, observed, claim)
        _check_encryption(request, observed)
        _check_unclaimed_volumes(request, observed)
        _check_size(request, claim, source)
        if observed.source_kind.lacks_node:
            _check_node(request, observed, source)
    _check_quotas(request, observed, claim)
    if request.back_to and (users := find_users(request, observed)):
        raise InUse(
            f"cannot go back to another volume while these pods use it: {names.abbreviate(users)}",
            todo="Stop them, and delete those that have completed. Before you scale down a StatefulSet, make sure that "
            "its persistentVolumeClaimRetentionPolicy.whenScaled is not Delete",
        )


def _check_node(request: Request, observed: Observed, source: PersistentVolume) -> None:
    """Refuse to copy a path on an unknown node, or on one that may only have the files of an earlier pod."""
    if not (request.node or find_application_node(request, observed)):
        raise InvalidArgument(
            f"cannot copy pv/{source.name}: its node affinity does not say which node has its data",
            todo="Name the node with --node",
        )
    nodes = _list_application_nodes(request, observed)
    if request.node and nodes and request.node not in nodes:
        raise InvalidArgument(
            f"cannot copy pv/{source.name} on the node {request.node}: each node may have other files at its path, "
            f"and the application uses those on {names.abbreviate(nodes)}",
            todo="Name the application's node with --node. If all nodes have the same files, stop the pods instead",
        )


def _check_replication(request: Request, observed: Observed) -> None:
    """Refuse a PVC that belongs to a CurveReplication. One that is listed as "Unsupported" is not replicated."""
    for replication in observed.replications:
        members = SiteStatus.model_validate(replication.status).claims
        is_member = any(each.name == request.name and each.state != "Unsupported" for each in members)
        if is_member and replication.settings.claims.namespace == request.namespace:
            raise FailedPrecondition(
                f"cannot migrate the PVC, because the CurveReplication {replication.name} replicates its volume",
                todo="Take the PVC out of the replication, and add it again afterwards. See docs/how-to/migrate.md",
            )


def _check_old_volume(request: Request, observed: Observed) -> None:
    """Refuse `--back-to` unless it names an old volume that still belongs to the PVC and keeps its data."""
    usable = [
        each.name
        for each in observed.labelled
        if is_reserved_for(each, request.namespace, request.name) and not is_being_reclaimed(each)
    ]
    if request.back_to not in usable:
        raise NotFound(
            f"cannot go back to pv/{request.back_to}: it is not a retained old volume of the PVC",
            todo=f"Choose one of {names.abbreviate(usable)}"
            if usable
            else "The PVC has none. Restore a backup instead",
        )


def _check_class(request: Request, observed: Observed, claim: PersistentVolumeClaim) -> None:
    usable = sorted(name for name, each in observed.classes.items() if each.provisioner in observed.drivers)
    todo = f"Choose one of {names.abbreviate(usable)}" if usable else "Check that Curve's CSI drivers are running"
    if request.to_class not in observed.classes:
        raise NotFound(f"cannot migrate to the StorageClass {request.to_class}, which does not exist", todo=todo)
    # Other provisioners may give a new PVC a directory that already has files, which the copy would erase.
    if request.to_class not in usable:
        raise InvalidArgument(
            f"cannot migrate to the StorageClass {request.to_class}, which is not one of Curve's", todo=todo
        )
    is_shared = observed.drivers[observed.classes[request.to_class].provisioner]
    is_device = claim.spec.volume_mode == "Block"
    if is_shared and is_device:
        raise InvalidArgument(
            f"cannot migrate a raw block device to the StorageClass {request.to_class}, which provides shared files",
            todo="Choose a class of block volumes, such as curve-block",
        )
    if not is_shared and not is_device and {"ReadWriteMany", "ReadOnlyMany"} & set(claim.spec.access_modes):
        raise InvalidArgument(
            f"cannot migrate a PVC for several nodes to the StorageClass {request.to_class}, whose file systems only "
            "one node can mount",
            todo="Choose a class of the shared file system, such as curve-fs",
        )


def _check_encryption(request: Request, observed: Observed) -> None:
    if observed.loses_encryption and not request.allow_unencrypted:
        raise FailedPrecondition(
            f"cannot migrate an encrypted PVC to the StorageClass {request.to_class}, which does not encrypt",
            todo="Choose an encrypted class, or accept this with --allow-unencrypted",
        )


def _check_unclaimed_volumes(request: Request, observed: Observed) -> None:
    """Refuse a class that has an unclaimed PersistentVolume.

    Kubernetes prefers an existing volume to a new one, which would stop the migration after it has begun.
    """
    unclaimed = [
        name
        for name, each in sorted(observed.volumes.items())
        if class_of(each) == request.to_class and each.spec.claim_ref is None
    ]
    if unclaimed:
        raise FailedPrecondition(
            "cannot migrate the PVC, because Kubernetes could choose one of these unclaimed PersistentVolumes instead "
            f"of a new one: {names.abbreviate(unclaimed)}",
            todo="Reserve each for its PVC with spec.claimRef, or delete it",
        )


def _check_size(request: Request, claim: PersistentVolumeClaim, source: PersistentVolume) -> None:
    # A raw device is copied byte for byte, so it needs its whole capacity. Files may fit into less, but a controller
    # that creates the PVC again uses the original request, which must fit the new volume.
    minimum = capacity_of(source) if claim.spec.volume_mode == "Block" else claim.spec.resources.requests.storage
    if request.size and parse_bytes(request.size) < parse_bytes(minimum):
        raise InvalidArgument(f"cannot shrink the PVC to {request.size}", todo=f"Use a --size of at least {minimum}")


def _check_quotas(request: Request, observed: Observed, claim: PersistentVolumeClaim) -> None:
    """Check that the new PVC fits into the namespace's quotas once the original one is deleted."""
    new_class = request.to_class or class_of(observed.volumes[request.back_to])
    before = _charges(class_of(claim), claim.spec.resources.requests.storage)
    after = _charges(new_class, request.size or claim.spec.resources.requests.storage)
    for quota in observed.quotas:
        for key in sorted(after.keys() & quota.status.hard.keys()):
            needed = parse_bytes(quota.status.used.get(key)) - before.get(key, 0) + after[key]
            # A quota with a scope selector may not apply to this PVC at all, so it is not a reason to refuse.
            if needed > parse_bytes(quota.status.hard[key]) and quota.spec.scope_selector is None:
                raise ResourceExhausted(
                    f"cannot migrate the PVC, because it would exceed {key} of the ResourceQuota {quota.name}",
                    todo="Raise that limit",
                )


def _charges(storage_class: str, size: str) -> dict[str, int]:
    """Return how much one PVC counts towards each key of a ResourceQuota."""
    charges = {"persistentvolumeclaims": 1, "requests.storage": parse_bytes(size)}
    of_class = {f"{storage_class}.storageclass.storage.k8s.io/{key}": value for key, value in charges.items()}
    return {"count/persistentvolumeclaims": 1, **charges, **of_class}
