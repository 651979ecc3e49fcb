"""The command line of `kubectl curve migrate`."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import typer

from curve_kube.objects.core import Namespace, Node
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import CSIStorageCapacity, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kube.objects.workloads import Deployment, StatefulSet
from curve_kubectl import probe_pod, restore
from curve_kubectl.client import Kubectl
from curve_kubectl.migrate import placement
from curve_kubectl.migrate.applications import Kind, NamespaceObjects, Subject, parse_subject, select
from curve_kubectl.migrate.coordinator import Coordinator
from curve_kubectl.migrate.migrator import HOW_TO_CONTINUE
from curve_kubectl.migrate.state import Request, find_migration
from curve_storage.cli.terminal import say
from curve_storage.errors import InvalidArgument
from curve_storage.units import format_quantity, parse_size


def migrate_claims(
    context: typer.Context,
    targets: Annotated[
        list[str],
        typer.Argument(metavar="KIND/NAME...", help="What to move. KIND is statefulset, deployment, namespace or pvc."),
    ],
    to_class: Annotated[str, typer.Option(help="The Curve StorageClass of the new volumes.")] = "",
    size: Annotated[str, typer.Option(help="The size of each new volume. Default: that of the old one.")] = "",
    node: Annotated[str, typer.Option(help="Copy one PVC on this node, which also gets a new local volume.")] = "",
    offline: Annotated[bool, typer.Option("--offline", help="Copy only once the application has stopped.")] = False,
    parallel: Annotated[int, typer.Option(min=1, help="How many PVCs to copy at once.")] = 4,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Cancel unfinished migrations, and start the application again.")
    ] = False,
    back_to: Annotated[str, typer.Option(help="Give one PVC this old PersistentVolume again.")] = "",
    allow_unencrypted: Annotated[
        bool, typer.Option("--allow-unencrypted", help="Move an encrypted PVC to a class that does not encrypt.")
    ] = False,
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait while there is no progress.")] = 900.0,
) -> None:
    """Move PVCs to new Curve volumes, and keep their names.

    The data is copied while the application runs. For the last changes, the command stops the StatefulSets and
    Deployments that you name, and then starts them again. It waits for you to stop any other pods. The old volumes are
    retained until you delete them. To continue after an interruption, repeat the command.
    """
    kubectl: Kubectl = context.obj
    subjects = [parse_subject(each) for each in targets]
    if [bool(to_class), bool(back_to), cancel].count(True) != 1:
        raise InvalidArgument("the command needs --to-class, --back-to or --cancel", todo="Give exactly one of them")
    if (back_to or node) and [each.kind for each in subjects] != [Kind.CLAIM]:
        raise InvalidArgument("--back-to and --node take one PVC", todo="Name it as pvc/NAME, and omit the others")
    if not to_class and (size or node):
        raise InvalidArgument("--size and --node need --to-class", todo="Omit them")
    user = _choose_namespace(kubectl, subjects)
    request = Request(
        namespace=user.namespace,
        name="",
        curve_namespace=kubectl.namespace,
        to_class=to_class,
        back_to=back_to.rpartition("/")[2],
        cancel=cancel,
        size=format_quantity(parse_size(size)) if size else "",
        node=node,
        offline=offline,
        allow_unencrypted=allow_unencrypted,
        # The pod that copies uses the image of the installed CSI controller.
        # Going back must also work while Curve is not running, so it does not look that up.
        pod_spec=probe_pod.base_spec(kubectl, "", ()) if to_class else {},
    )
    drivers = restore.find_installed_drivers(kubectl)
    new_class = user.get(StorageClass, to_class) if to_class else None
    objects = _read_namespace(user)
    applications, omitted = select(
        subjects, objects, is_shared=drivers.get(new_class.provisioner) if new_class else None
    )
    for name, reason in omitted.items():
        say(f"{user.namespace}/{name}: left out, because {reason}", err=True)
    if not applications:
        say("There is no PVC to migrate.")
    claims = [name for each in applications for name in each.claims]
    local = _read_local_class(kubectl, new_class) if new_class and not node else None
    nodes = placement.place(claims, objects, local) if local else {}
    requests = {name: replace(request, name=name, node=nodes.get(name, node)) for name in claims}
    try:
        errors = Coordinator(user, requests, drivers, parallel, timeout).run(applications)
    except KeyboardInterrupt:
        say(f"interrupted. A running copy goes on, and what was stopped remains so. {HOW_TO_CONTINUE}", err=True)
        raise
    for error in errors[:-1]:
        say(f"error: {error}", err=True)
    if errors:
        raise errors[-1]


def _choose_namespace(kubectl: Kubectl, subjects: Sequence[Subject]) -> Kubectl:
    """Return a client for the namespace of the PVCs. Raises InvalidArgument or NotFound."""
    if all(each.kind is not Kind.NAMESPACE for each in subjects):
        return kubectl.for_claims()
    name = subjects[0].name
    if len(subjects) > 1:
        raise InvalidArgument("cannot migrate a namespace together with other objects", todo="Run one command for each")
    if name == kubectl.namespace:
        raise InvalidArgument("cannot migrate Curve's own namespace", todo="Name the namespace of an application")
    kubectl.require(Namespace, name)
    return kubectl.in_namespace(name)


def _read_namespace(user: Kubectl) -> NamespaceObjects:
    # A concurrent migration may delete a PVC and create it again, so that the list of PVCs lacks it. During that gap,
    # a PersistentVolume has the migration's record. The volumes are read before and after the PVCs to find that record.
    before = user.list(PersistentVolume)
    claims = {each.name: each for each in user.list(PersistentVolumeClaim)}
    volumes = {each.name: each for each in user.list(PersistentVolume)}
    records = [found.migration for each in (*before, *volumes.values()) if (found := find_migration([each]))]
    migrations = {
        each.claim["metadata"]["name"]: each
        for each in records
        if each.claim["metadata"]["namespace"] == user.namespace
    }
    workloads = [*user.list(StatefulSet), *user.list(Deployment)]
    return NamespaceObjects(claims, workloads, user.list(Pod), volumes, migrations)


def _read_local_class(kubectl: Kubectl, storage_class: StorageClass) -> placement.LocalClass | None:
    """Return the nodes and the free space of a class, or None unless its pool is local."""
    if not (pool := storage_class.parameters.get("pool")):
        return None
    clusters = kubectl.list_optional(CurveCluster, kubectl.namespace)
    pools = [each for cluster in clusters for each in cluster.spec.get("storage", {}).get("pools") or ()]
    if not any(each.get("name") == pool and each.get("local") for each in pools):
        return None
    return placement.LocalClass(storage_class.name, kubectl.list(Node), kubectl.list(CSIStorageCapacity))
