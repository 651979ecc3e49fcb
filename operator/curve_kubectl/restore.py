"""`kubectl curve restore`: create the PVCs of a namespace again from their backups in the bucket.

The command keeps no state of its own, so it continues when it is repeated after an interruption.

A PVC is restored through the CSI driver. The command creates a VolumeSnapshotContent that refers to the backup, a
VolumeSnapshot for it, and a PVC with that VolumeSnapshot as its data source. The name of the VolumeSnapshot is derived
from the backup, so a PVC's data source shows whether an earlier command has created it, and from which backup. The two
helper objects are deleted once the PVC is bound. `run` shows the order of the steps.

`curve(...)` runs a `curve` command and returns its JSON output. `user` is a kubectl client for a namespace that is
being restored. `backup.shared` tells the backup of a shared PVC from that of a block PVC.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Annotated

import typer

from curve_kube import selectors
from curve_kube.objects.core import Namespace, Node
from curve_kube.objects.meta import SELECTED_NODE
from curve_kube.objects.pods import PodTemplate
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolumeClaim, StorageClass
from curve_kubectl import claim_backups, recreate
from curve_kubectl.claim_backups import RESTORED_LABEL, ClaimBackup, format_time
from curve_kubectl.client import Curve, Kubectl
from curve_kubectl.encryption import Encryption
from curve_kubectl.options import OutputOption
from curve_storage.cli.output import Column, Format, show_rows
from curve_storage.cli.terminal import say
from curve_storage.errors import CurveError, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.telemetry.claims import NAMESPACE_LABEL
from curve_storage.units import format_size

POLL_SECONDS = 3.0
_DELETION_SECONDS = 600.0
_COLUMNS = (
    Column("NAMESPACE", lambda row: row["namespace"]),
    Column("PVC", lambda row: row["name"]),
    Column("AS OF", lambda row: row["taken"]),
    Column("SIZE", lambda row: format_size(row["size"]), right=True),
    Column("RESULT", lambda row: row["result"]),
)


@dataclass(frozen=True)
class Request:
    """What to restore. An empty `namespace` means all of them, and `classes` maps stored StorageClasses to others."""

    namespace: str
    to: str = ""
    names: Sequence[str] = ()
    at: datetime | None = None
    cluster: str = ""
    classes: Mapping[str, str] = field(default_factory=dict)


@dataclass
class Restore:
    """The restore of one PVC into `namespace`.

    `result` is "planned" before the PVC is created, "pending" until it is bound, and then "restored". It is "exists" if
    another PVC has the name, "needs a pod" if only a pod can choose its place, and otherwise "failed".

    Attributes:
        history: All backups of the PVC that match the request.
        last_event: The provisioner's message that was printed last.
        local: Whether the class may use a local pool, in which case the command must not choose a node.
    """

    backup: ClaimBackup
    namespace: str
    history: Sequence[ClaimBackup] = ()
    storage_class: StorageClass = field(default_factory=StorageClass)
    result: str = "planned"
    last_event: str = ""
    local: bool = False

    def report(self, text: object) -> None:
        say(f"{self.namespace}/{self.backup.name}: {text}", err=True)

    def fail(self, cause: object) -> None:
        self.result = "failed"
        self.report(f"cannot restore the PVC: {cause}")

    def is_source_of(self, claim: PersistentVolumeClaim) -> bool:
        """Return whether a PVC was created from this restore's backup, by this command or an earlier one."""
        return _source_of(claim) == claim_backups.source_name(self.backup, self.namespace)


def _source_of(claim: PersistentVolumeClaim) -> str:
    return claim.spec.data_source.name if claim.spec.data_source else ""


def _warn(warnings: Sequence[str]) -> None:
    for each in warnings:
        say(f"warning: {each}", err=True)


def select(curve: Curve, request: Request, find_uid: Callable[[str], str] = lambda _: "") -> list[Restore]:
    """Choose the backup of each PVC, and print warnings about the choice.

    `find_uid` returns the UID that a namespace has now, or "" if it does not exist.

    Raises:
        NotFound: No backup matches, or none of a PVC that the request names.
        InvalidArgument: A namespace has backups of several clusters.
    """
    only = [f"--label={NAMESPACE_LABEL}={request.namespace}"] if request.namespace else []
    backups, warnings = claim_backups.parse(curve("backup", "list", *only), datetime.now(UTC))
    _warn(warnings)
    by_namespace: dict[str, list[ClaimBackup]] = defaultdict(list)
    for each in backups:
        if (
            request.namespace in ("", each.namespace)
            and request.cluster in ("", each.cluster)
            and (not request.names or each.name in request.names)
            and (request.at is None or each.taken.replace(microsecond=0) <= request.at)
        ):
            by_namespace[each.namespace].append(each)
    restores = []
    for namespace, candidates in sorted(by_namespace.items()):
        chosen, warnings = claim_backups.choose(candidates)
        _warn(warnings)
        # A namespace may have been deleted and created again for another tenant. To notice that, `_check_tenant` needs
        # all backups under this namespace's name, even those that the request excludes.
        related = [each for each in backups if (each.namespace, each.cluster) == (namespace, candidates[0].cluster)]
        live_uid = find_uid(namespace)
        for each in chosen:
            history = [other for other in candidates if other.name == each.name]
            restore = Restore(each, request.to or namespace, history)
            _check_tenant(restore, related, live_uid, is_named=bool(request.names))
            restores.append(restore)
    missing = sorted(set(request.names) - {each.backup.name for each in restores})
    if missing or not restores:
        raise NotFound(
            f"the bucket has no complete backup of {', '.join(missing) or 'a PVC'} that matches",
            where=f"namespace {request.namespace}" if request.namespace else "",
            todo="See what it has: kubectl curve restore --all-namespaces --dry-run",
        )
    return restores


def _check_tenant(restore: Restore, backups: Sequence[ClaimBackup], live_uid: str, *, is_named: bool) -> None:
    """Warn if the chosen backup is of an earlier namespace of the same name, which may have had another tenant.

    If the present namespace has backups of its own, the restore also fails, unless the user has named the PVC. If it
    has none, it has probably been created just to restore the lost one.

    Args:
        backups: All backups of namespaces with that name, oldest first.
        live_uid: The UID of the namespace, or "" if it does not exist.
    """
    # If the namespace does not exist, the one that made the newest backup counts as the present one.
    present_uid = live_uid or backups[-1].namespace_uid
    if restore.backup.namespace_uid == present_uid:
        return
    _warn([f"{restore.backup} belongs to an earlier namespace of that name, and may have another tenant's data"])
    if not is_named and any(each.namespace_uid == present_uid for each in backups):
        restore.fail("it belongs to an earlier namespace. If the tenant is the same, give its name as an argument")


def check(kubectl: Kubectl, restores: Sequence[Restore], drivers: Mapping[str, bool], request: Request) -> None:
    """Look up the StorageClass and any existing PVC for each restore, and update its result accordingly.

    The command may be repeated after an interruption, and a schedule may have made newer backups in between. A PVC
    that is still being restored then keeps its older backup. The PVCs that do not exist yet get the newer ones, and a
    warning says so if that mixes block PVCs of different instants.

    `drivers` tells for each of Curve's CSI drivers whether it is the file system driver.
    """
    classes = {each.name: each for each in kubectl.list(StorageClass)}
    claims = {namespace: _list_claims(user) for namespace, user in _clients(kubectl, restores).items()}
    older_block_backups: dict[str, ClaimBackup] = {}
    for each in restores:
        claim = claims[each.namespace].get(each.backup.name)
        if claim and (older := _find_older_source(each, claim)):
            if not older.shared:
                older_block_backups[each.namespace] = older
            # Follow the restore that is under way. A PVC that is already bound to the older backup counts as existing.
            if claim.status.phase != "Bound":
                each.backup = older
        class_name = request.classes.get(each.backup.storage_class, each.backup.storage_class)
        each.storage_class = classes.get(class_name, StorageClass())
        _set_result(each, claim, class_name, drivers)
    _warn_of_mixed_instants(restores, older_block_backups)


def _find_older_source(restore: Restore, claim: PersistentVolumeClaim) -> ClaimBackup | None:
    """Return the backup from which an earlier command has created a PVC, if that is not the one chosen now."""
    sources = {claim_backups.source_name(backup, restore.namespace): backup for backup in restore.history}
    source = sources.get(_source_of(claim))
    return None if source == restore.backup else source


def _set_result(
    restore: Restore, claim: PersistentVolumeClaim | None, class_name: str, drivers: Mapping[str, bool]
) -> None:
    """Update a restore's result from the PVC that has its name, if any, and from its StorageClass."""
    backup = restore.backup
    if claim and claim.is_deleting:
        restore.fail("a PVC of this name is still being deleted. Repeat the command when it is gone")
    elif claim and not restore.is_source_of(claim):
        restore.result = "exists"
        restore.report("the PVC exists, and is left unchanged. To restore it, delete it first or use --to")
    # The class is missing, belongs to a foreign driver, or provides the other kind of PVC.
    elif drivers.get(restore.storage_class.provisioner) != backup.shared:
        restore.fail(
            f"this Curve cluster has no StorageClass {class_name!r} for {'shared' if backup.shared else 'block'} "
            f"volumes. Create it, or choose another with --class {backup.storage_class}=NAME"
        )
    elif claim:
        restore.result = "restored" if claim.status.phase == "Bound" else "pending"


def _warn_of_mixed_instants(restores: Sequence[Restore], earlier: Mapping[str, ClaimBackup]) -> None:
    """Warn of each namespace that gets newer block backups than the one that was `earlier` restored into it."""
    # A schedule backs up the block PVCs of a namespace at one instant. Restoring some of them from one run and the rest
    # from a later one loses that consistency, for example between a database and its replica.
    unfinished = {each.namespace for each in restores if each.result == "planned" and not each.backup.shared}
    _warn(
        [
            f"an earlier command has restored {source}, and this one uses later backups, so a replica can be ahead "
            f"of its source. For the same instant, use --at {format_time(source.taken)}"
            for namespace, source in earlier.items()
            if namespace in unfinished
        ]
    )


def check_encryption(curve: Curve, restores: Sequence[Restore], request: Request) -> None:
    """Fail each restore of an encrypted PVC into a StorageClass that does not encrypt.

    If the user has chosen that class with `--class`, only print a warning.
    """
    encrypted = [each for each in restores if each.result == "planned" and each.backup.source_encrypted]
    encryption = Encryption(curve)
    for each in encrypted:
        name = each.storage_class.name
        if encryption.is_class_encrypted(each.storage_class):
            continue
        problem = f"it was encrypted, but the StorageClass {name!r} " + (
            "has no encrypted file system" if each.backup.shared else "does not encrypt"
        )
        if each.backup.storage_class in request.classes:
            _warn([f"{each.namespace}/{each.backup.name}: {problem}"])
        else:
            each.fail(f"{problem}. Choose another with --class {name}=NAME, or accept this with --class {name}={name}")


def mark_local(curve: Curve, restores: Sequence[Restore]) -> None:
    """Mark the restores into a local pool, whose PVCs need a pod to determine their node.

    A pool that does not exist yet also counts, because it may be local.
    """
    named = [each for each in restores if each.storage_class.parameters.get("pool")]
    # A local pool is listed only as POOL@NODE, so the plain name that a class gives it is not in the list.
    listed = {each["name"] for each in curve("pool", "list")} if named else set()
    for each in named:
        each.local = each.storage_class.parameters["pool"] not in listed


def _clients(kubectl: Kubectl, restores: Sequence[Restore]) -> dict[str, Kubectl]:
    return {each.namespace: kubectl.in_namespace(each.namespace) for each in restores}


def _list_claims(user: Kubectl) -> dict[str, PersistentVolumeClaim]:
    return {each.name: each for each in user.list(PersistentVolumeClaim)}


def create(kubectl: Kubectl, restores: Sequence[Restore]) -> None:
    """Create the missing namespaces and PVCs. The failure of one PVC does not affect the others."""
    planned = [each for each in restores if each.result == "planned"]
    clients = _clients(kubectl, planned)
    for user in clients.values():
        user.ensure_namespace()
        # An earlier attempt may have left objects that are bound to a VolumeSnapshot that no longer exists.
        clean_up(user)
    for each in planned:
        name = each.storage_class.name
        driver = each.storage_class.provisioner
        content, snapshot, claim = claim_backups.build_manifests(each.backup, each.namespace, name, driver)
        user = clients[each.namespace]
        try:
            user.create(content)
            user.create(snapshot)
            _allow_size(user, snapshot["metadata"]["name"], claim["spec"]["resources"]["requests"]["storage"])
            # The PVC comes last, so that it never exists without its source.
            recreate.create_claim(user, claim)
        except CurveError as error:
            each.fail(error)
        else:
            each.result = "pending"
            each.report(f"restoring the backup of {format_time(each.backup.taken)}")


def _allow_size(user: Kubectl, snapshot: str, size: str) -> None:
    """Let a PVC of this size use a VolumeSnapshot that the command has created.

    The provisioner refuses a PVC that requests less than the snapshot's `restoreSize`, which is the rounded size of the
    volume. The snapshot controller keeps a size that is already set, and the driver makes the volume large enough.
    """
    status = {"status": {"restoreSize": size}}
    user.call(lambda kube: kube.patch(VolumeSnapshot, snapshot, user.namespace, status, subresource="status"))


def wait(kubectl: Kubectl, restores: Sequence[Restore], seconds: float) -> None:
    """Have the pending PVCs provisioned, and report their progress until they are bound or `seconds` have passed."""
    deadline = time.monotonic() + seconds
    while pending := [each for each in restores if each.result == "pending"]:
        for namespace, user in _clients(kubectl, pending).items():
            claims = _list_claims(user)
            events = user.list_events({"reason": "ProvisioningFailed"})
            messages = {each.involved_object.uid: each.message for each in events}
            for each in pending:
                if each.namespace == namespace:
                    _follow(user, each, claims.get(each.backup.name), messages)
        if time.monotonic() >= deadline:
            return
        if any(each.result == "pending" for each in pending):
            time.sleep(POLL_SECONDS)


def _follow(user: Kubectl, restore: Restore, claim: PersistentVolumeClaim | None, messages: Mapping[str, str]) -> None:
    """Update a pending restore from its PVC, and choose a node if the PVC waits for one.

    `messages` has a provisioning event for each PVC UID.
    """
    if claim is None or not restore.is_source_of(claim):
        restore.fail("it was deleted in the meantime")
        return
    if claim.status.phase == "Bound":
        restore.result = "restored"
        return
    # The provisioner reports a download that is still running as a failure, with its progress.
    message = messages.get(claim.uid, "").rpartition("desc = ")[2]
    if message and message != restore.last_event:
        restore.last_event = message
        restore.report(message)
    binds_late = restore.storage_class.waits_for_consumer
    if binds_late and SELECTED_NODE not in claim.metadata.annotations:
        if not restore.local and (node := choose_node(user, restore.storage_class)):
            user.annotate(claim, {SELECTED_NODE: node})
        else:
            restore.result = "needs a pod"
            restore.report("the download begins when a pod uses the PVC. Repeat the command afterwards to clean up")


def choose_node(user: Kubectl, storage_class: StorageClass) -> str:
    """Return a node for which to provision a PVC that has no pod, or "" if the choice would restrict its pods.

    A class with WaitForFirstConsumer provisions nothing until a PVC has a node. If the volume will be reachable from
    every node, any ready one serves that purpose.
    """
    if storage_class.allowed_topologies or storage_class.parameters.get("accessibility") == "zone":
        return ""
    nodes = user.list(Node, labels=selectors.match_labels({f"topology.{storage_class.provisioner}/reachable": "true"}))
    return next((each.name for each in nodes if each.is_ready), "")


def clean_up(user: Kubectl) -> None:
    """Delete the VolumeSnapshots and contents that restores into a namespace have created and no longer need.

    Those that an unbound PVC still refers to are kept, and so are the backups themselves.
    """
    restored = selectors.match_labels({RESTORED_LABEL: user.namespace})
    for kind in (VolumeSnapshot, VolumeSnapshotContent):
        found = {each.name for each in user.list(kind, labels=restored)}
        needed = {_source_of(each) for each in user.list(PersistentVolumeClaim) if each.status.phase != "Bound"}
        unused = sorted(found - needed)
        for name in unused:
            user.delete(kind, name)
        for name in unused:
            user.wait_until_deleted(kind, name, _DELETION_SECONDS)


def run(
    kubectl: Kubectl, curve: Curve, drivers: Mapping[str, bool], request: Request, seconds: float, *, dry_run: bool
) -> list[Restore]:
    """Restore PVCs, waiting at most `seconds` for their data, and return the result for each."""

    def find_uid(namespace: str) -> str:
        found = kubectl.get(Namespace, namespace)
        return found.uid if found else ""

    restores = select(curve, request, find_uid)
    check(kubectl, [each for each in restores if each.result == "planned"], drivers, request)
    check_encryption(curve, restores, request)
    mark_local(curve, restores)
    if not dry_run:
        create(kubectl, restores)
        wait(kubectl, restores, seconds)
        for user in _clients(kubectl, restores).values():
            for claim in filter(recreate.needs_handover, user.list(PersistentVolumeClaim)):
                recreate.hand_over(user, claim.name)
            clean_up(user)
    return restores


def find_drivers(pods: Sequence[PodTemplate]) -> dict[str, bool]:
    """Return the names of the CSI drivers that these pods serve, and whether each is the file system driver."""
    drivers = {}
    for container in (each for pod in pods for each in pod.spec.containers):
        # Split each --name=value into its name and its value.
        arguments = dict(each.partition("=")[::2] for each in container.args)
        if "--driver-name" in arguments:
            drivers[arguments["--driver-name"]] = arguments.get("--kind") == "fs"
        if "--fs-driver-name" in arguments:
            drivers[arguments["--fs-driver-name"]] = True
    return drivers


def find_installed_drivers(kubectl: Kubectl) -> dict[str, bool]:
    """Return `find_drivers` for the installed CSI controller, which is empty if there is none."""
    controller = kubectl.find_controller_template()
    return find_drivers([] if controller is None else [controller])


def _parse_time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except ValueError:
        raise InvalidArgument(f"{text!r} is not a time", todo="Use a form such as 2027-01-31T12:00Z") from None


def restore_claims(
    context: typer.Context,
    names: Annotated[list[str] | None, typer.Argument(metavar="[PVC]...", help="Restore only these PVCs.")] = None,
    to: Annotated[str, typer.Option("--to", help="Restore into this namespace instead.")] = "",
    everything: Annotated[bool, typer.Option("--all-namespaces", "-A", help="Restore every namespace.")] = False,
    at: Annotated[str, typer.Option(help="Ignore backups after this time, such as 2027-01-31T12:00Z.")] = "",
    cluster_id: Annotated[str, typer.Option(help="The cluster that made the backups, if there are several.")] = "",
    classes: Annotated[
        list[str] | None, typer.Option("--class", help="Replace a StorageClass, as in OLD=NEW. Repeatable.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be restored.")] = False,
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait for the data.")] = 86400.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore the PVCs of a namespace from their latest backups, and wait until they are bound.

    The namespace is created if it is missing, and PVCs that exist are left unchanged. To continue after an
    interruption, repeat the command.
    """
    kubectl: Kubectl = context.obj
    if everything and (to or names):
        raise InvalidArgument("--all-namespaces takes neither --to nor names of PVCs", todo="Use --namespace")
    if not all("=" in each for each in classes or ()):
        raise InvalidArgument("--class needs two names", todo="Use the form OLD=NEW")
    request = Request(
        namespace="" if everything else kubectl.for_claims().namespace,
        to=to,
        names=names or (),
        at=_parse_time(at) if at else None,
        cluster=cluster_id,
        classes={old: new for old, _, new in (each.partition("=") for each in classes or ())},
    )
    curve = kubectl.in_controller(kubectl.list_driver_pods())
    restores = run(kubectl, curve, find_installed_drivers(kubectl), request, timeout, dry_run=dry_run)
    rows = [
        {"namespace": each.namespace, "name": each.backup.name, "backup": each.backup.id, "size": each.backup.size}
        | {"taken": format_time(each.backup.taken), "result": each.result}
        for each in restores
    ]
    show_rows(rows, _COLUMNS, output, empty="")
    unfinished = ("failed",) if dry_run else ("failed", "pending")
    if count := sum(each.result in unfinished for each in restores):
        raise FailedPrecondition(
            f"{count} of {len(restores)} PVC(s) are not restored",
            todo="Remove the causes that are shown above, and repeat the command. Downloads continue in the meantime",
        )
