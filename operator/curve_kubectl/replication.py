"""`kubectl curve replication`: show, test and change the role of this site.

A command writes a request into the status of the CurveReplication, and the CSI controller carries it out. The command
itself creates and deletes PVCs, with the user's permissions. It continues when it is repeated after an interruption.

The status has an *entry* for each PVC of the replication, whether or not that PVC exists at this site. The entry's
state is "Reserved" while its data waits for a PVC of that name, and "Bound" once the PVC has it. A `message` says what
is wrong with it. The data of a block PVC is a volume as of the last *point*, the instant up to which the standby site
has received all volumes. The data of a shared PVC is a backup. A *drill* tests a failover on copies of that data in
another namespace.

After a promotion or for a drill, the CSI driver gives the reserved data to the PVC of that name when it provisions it.
`_Operation.bind_claims` therefore only has to make sure that each PVC exists and that Kubernetes provisions it. A
*diverged* snapshot keeps writes that a failover has abandoned.
"""

import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated

import typer
from rich.console import Console

from curve_kube import claim_record
from curve_kube.objects.access import ValidatingAdmissionPolicyBinding
from curve_kube.objects.custom import CurveCluster, CurveReplication
from curve_kube.objects.meta import SELECTED_NODE
from curve_kube.objects.storage import PersistentVolumeClaim, StorageClass, VolumeAttributesClass
from curve_kube.objects.workloads import Deployment
from curve_kube.replication import Action, ClaimStatus, Request, SiteStatus
from curve_kubectl import recreate, restore
from curve_kubectl.client import Kubectl
from curve_kubectl.options import OutputOption
from curve_operator import names
from curve_storage.cli.output import Column, Format, show, table
from curve_storage.cli.terminal import say
from curve_storage.errors import Aborted, CurveError, DeadlineExceeded, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.model.pool_names import DEFAULT_POOL, is_local_pool
from curve_storage.telemetry.claims import NOT_PRIMARY
from curve_storage.untrusted import shell_word

app = typer.Typer(help="Fail over to a standby site and back, and test that with drills.", no_args_is_help=True)

POLL_SECONDS = 2.0
_DELETION_SECONDS = 60.0
_COLUMNS = (
    Column("PVC", lambda row: row["name"]),
    Column("DATA", lambda row: row["data"]),
    Column("AS OF", lambda row: row["time"] or "-"),
    Column("STATE", lambda row: row["state"]),
)
_DAY_SECONDS = 86400.0
_PROVISIONER = "volume.kubernetes.io/storage-provisioner"
"""The provisioner ignores a PVC that lacks this annotation, so `_provision` sets it together with RETRY_ANNOTATION.

Kubernetes normally sets it, but not while it sees a spare PersistentVolume, even one that it may not bind.
"""
_UNPROTECTED = (
    "Warning: replicated PVCs are not protected from deletion, which needs the Helm value "
    "deletionProtection.enabled. A PVC that is deleted at the primary leaves the replication, even if a StatefulSet "
    "with `whenScaled: Delete` or the deletion of the namespace is the cause."
)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name of the CurveReplication.")]
TimeoutOption = Annotated[float, typer.Option(min=0, help="Seconds to wait. Repeat the command to finish it.")]
ClassOption = Annotated[
    list[str] | None,
    typer.Option("--class", help="Replace the StorageClass of missing PVCs, as in OLD=NEW. Repeatable."),
]


class _Operation:
    """One command on one CurveReplication, which prints its progress."""

    def __init__(self, kubectl: Kubectl, name: str, seconds: float, classes: Sequence[str] | None = None) -> None:
        if not all("=" in each for each in classes or ()):
            raise InvalidArgument("--class needs two names", todo="Use the form OLD=NEW")
        self._classes = {old: new for old, _, new in (each.partition("=") for each in classes or ())}
        self._kubectl = kubectl
        self._name = name
        self._deadline = time.monotonic() + seconds
        self._reported: set[str] = set()
        self.spec = kubectl.require(CurveReplication, name).settings

    def _read_status(self) -> SiteStatus:
        return SiteStatus.model_validate(self._kubectl.require(CurveReplication, self._name).status)

    def _report(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            say(text, err=True)

    def _pause(self, reason: str) -> None:
        self._report(reason)
        if time.monotonic() >= self._deadline:
            raise DeadlineExceeded(f"the operation has not finished: {reason}", todo="Repeat the command to finish it")
        time.sleep(POLL_SECONDS)

    def request(self, action: Action, *, force: bool = False, namespace: str = "") -> tuple[SiteStatus, Request]:
        """Have the controller carry out a request, and wait for it. Raises FailedPrecondition if it is refused."""
        wanted = Request(id=str(uuid.uuid4()), action=action, force=force, namespace=namespace)
        last = self._read_status().request
        if last and last.is_running and (last.action, last.force, last.namespace) == (action, force, namespace):
            # This repeats an interrupted command, so wait for its request instead of making a new one.
            wanted = last
        # The status holds only one request. A promotion or demotion may replace a running one, but a test must not.
        elif last and last.is_running and action == "Drill":
            raise FailedPrecondition(f"cannot start a drill: `{last.action.lower()}` is running", todo="Wait for it")
        else:
            namespace_of_curve = self._kubectl.namespace
            value = wanted.model_dump(by_alias=True)
            self._kubectl.call(
                lambda kube: kube.set_status_field(CurveReplication, self._name, namespace_of_curve, "request", value)
            )
        while True:
            status = self._read_status()
            if (current := status.request) is None or current.id != wanted.id:
                raise FailedPrecondition("another command for the replication has replaced this one", where=self._name)
            if current.state == "Failed":
                raise FailedPrecondition(f"cannot {action.lower()} {self._name}: {current.message}")
            if current.state == "Done":
                return status, current
            is_new = current.state == "New"
            self._pause(
                current.message or f"the CSI controller {'has yet to see' if is_new else 'is working on'} the request"
            )

    def ensure_namespace(self, namespace: str) -> Kubectl:
        """Create a namespace unless it exists, and return a client for it."""
        user = self._kubectl.in_namespace(namespace)
        user.ensure_namespace()
        return user

    def bind_claims(self, user: Kubectl, point: str | None) -> None:
        """Create the missing PVCs of the replication or of a drill, wait until they are bound, and print the result.

        `user` is a client for the namespace of the PVCs. `point` is the time of the block PVCs' data, and is only
        printed.

        Raises:
            FailedPrecondition: Some PVCs cannot be bound. All others are.
        """
        classes = {each.name: each for each in user.list(StorageClass)}
        failures: dict[str, str] = {}
        retried: set[str] = set()
        while True:
            entries = self._list_entries(user.namespace)
            claims = {each.name: each for each in user.list(PersistentVolumeClaim)}
            pending = []
            for entry in entries:
                # An interrupted command may have created the PVC, but still be the manager of its fields. Release them,
                # or a later server-side apply by Helm or Argo CD would conflict.
                if entry.name in claims and recreate.needs_handover(claims[entry.name]):
                    recreate.hand_over(user, entry.name)
                if entry.state == "Reserved" and not entry.message and entry.name not in failures:
                    try:
                        if self._provision(user, entry, claims.get(entry.name), classes):
                            pending.append(entry.name)
                    except CurveError as error:
                        # The first attempt may have lost a race with a StatefulSet or the scheduler.
                        if entry.name in retried:
                            failures[entry.name] = str(error)
                        retried.add(entry.name)
                        pending.append(entry.name)
            if not pending:
                break
            self._report_events(user, [claims[name] for name in pending if name in claims])
            self._pause(f"waiting for the PVCs {names.abbreviate(pending)}")
        # Show each failure as the message of its entry, unless the PVC has been bound after all.
        entries = [
            each.model_copy(update={"message": failures.get(each.name, each.message)})
            if each.state != "Bound"
            else each
            for each in entries
        ]
        show(None, Format.TABLE, lambda out: _render_claims(out, entries, point))
        if count := sum(each.state != "Bound" and bool(each.message) for each in entries):
            raise FailedPrecondition(
                f"{count} of {len(entries)} PVC(s) do not have their data",
                todo="Remove the causes that are shown above, and repeat the command",
            )

    def _list_entries(self, namespace: str) -> list[ClaimStatus]:
        status = self._read_status()
        if namespace == self.spec.claims.namespace:
            return status.claims
        for drill in status.drills:
            if drill.namespace == namespace:
                return drill.claims
        raise NotFound(f"the drill has ended, because the namespace {namespace} was deleted")

    def _provision(
        self,
        user: Kubectl,
        entry: ClaimStatus,
        claim: PersistentVolumeClaim | None,
        classes: Mapping[str, StorageClass],
    ) -> bool:
        """Take the next step towards a bound PVC, and return whether to wait for it.

        A missing PVC is created. A pending one gets a node if its class waits for a pod, and otherwise an annotation
        that makes the provisioner retry. The result is False if no node can be chosen without a pod.
        """
        if claim is None:
            self._create_claim(user, entry, classes)
            return True
        wanted = claim.spec.volume_attributes_class_name
        if wanted and all(each.name != wanted for each in user.list(VolumeAttributesClass)):
            raise NotFound(f"this site has no VolumeAttributesClass {wanted!r}", todo="Create it")
        storage_class = classes.get(claim.spec.storage_class_name or "")
        annotations = claim.metadata.annotations
        has_node = SELECTED_NODE in annotations
        if storage_class and storage_class.waits_for_consumer and not has_node:
            if not (node := restore.choose_node(user, storage_class)):
                self._report(f"the PVC {entry.name} gets its data when a pod uses it")
                return False
            # The scheduler may have chosen a node in the meantime, which must not be replaced.
            metadata = {"annotations": {SELECTED_NODE: node}, "resourceVersion": claim.metadata.resource_version}
            with suppress(Aborted):
                user.patch(PersistentVolumeClaim, claim.name, {"metadata": metadata})
        elif storage_class and restore.RETRY_ANNOTATION not in annotations:
            user.annotate(claim, {restore.RETRY_ANNOTATION: "promoted", _PROVISIONER: storage_class.provisioner})
        return True

    def _create_claim(self, user: Kubectl, entry: ClaimStatus, classes: Mapping[str, StorageClass]) -> None:
        """Create the PVC of an entry. Raises CurveError if its StorageClass could not give it the reserved data."""
        try:
            record = claim_record.parse(entry.manifest)
        except ValueError as error:
            raise InvalidArgument(
                f"the other site has sent no valid description of the PVC: {error}", todo="Create the PVC yourself"
            ) from None
        old = record.spec.storage_class_name
        # The class is that of --class, or for a block PVC that of the CurveReplication, or else the original one.
        name = self._classes.get(old) or (entry.volume and self.spec.storage_class_name) or old
        controller_pod = self._kubectl.require(Deployment, "curve-csi-controller").spec.template
        # The class must belong to Curve's driver for this kind of PVC. Any other would provide an empty volume.
        # `find_drivers` gives True for the file system driver and False for the block driver, and omits others.
        provisioner = classes.get(name, StorageClass()).provisioner
        is_filesystem_driver = restore.find_drivers([controller_pod]).get(provisioner)
        if is_filesystem_driver != bool(entry.shared):
            raise NotFound(f"this Curve cluster has no suitable StorageClass {name!r}", todo=f"Use --class {old}=NAME")
        # `entry.volume` is the volume's ID, which contains the name of its pool. A standby's copies are in a
        # replicated pool, so only a former primary can have a local volume.
        if entry.volume and not is_local_pool(entry.volume) and self._is_local(classes[name]):
            raise FailedPrecondition(
                f"the StorageClass {name} has local volumes, but the copy is in a replicated pool",
                todo=f"Use --class {old}=NAME",
            )
        recreate.create_claim(user, claim_record.build_claim(record, user.namespace, entry.name, storageClassName=name))

    def _is_local(self, storage_class: StorageClass) -> bool:
        name = storage_class.parameters.get("pool", DEFAULT_POOL)
        clusters = self._kubectl.list(CurveCluster) if name != DEFAULT_POOL else []
        pools = [pool for each in clusters for pool in each.spec.get("storage", {}).get("pools", ())]
        return any(each["name"] == name and each.get("local") for each in pools)

    def _report_events(self, user: Kubectl, claims: Sequence[PersistentVolumeClaim]) -> None:
        events = user.list_events({"reason": "ProvisioningFailed"})
        messages = {each.involved_object.uid: each.message for each in events}
        for claim in claims:
            message = messages.get(claim.uid, "").rpartition("desc = ")[2]
            # Skip an event which says that this site is not the primary, because it is from before the promotion.
            if message and NOT_PRIMARY not in message:
                self._report(f"{claim.name}: {message}")


def _warn_if_unprotected(kubectl: Kubectl) -> None:
    """Print a warning unless the admission policy that keeps replicated PVCs from being deleted is known to exist."""
    try:
        kubectl.require(ValidatingAdmissionPolicyBinding, f"{kubectl.namespace}-curve-replicated-pvc-deletion")
    except NotFound:
        say(_UNPROTECTED, err=True)
    except CurveError as error:
        say(f"Warning: cannot check that replicated PVCs are protected from deletion: {error}", err=True)


def _render_claims(out: Console, entries: Sequence[ClaimStatus], point: str | None) -> None:
    rows = []
    for each in entries:
        data, taken = ("backup", each.backup_time) if each.shared else ("point", point) if each.volume else ("-", "")
        rows.append({"name": each.name, "data": data, "time": taken, "state": each.state})
    if rows:
        out.print(table(rows, _COLUMNS))
    for each in entries:
        if each.message:
            say(f"PVC {each.name}: {each.message}")


def _render_status(out: Console, resources: Sequence[CurveReplication]) -> None:
    if not resources:
        say("There are no CurveReplications.")
    for resource in resources:
        status = SiteStatus.model_validate(resource.status)
        role = status.role or "no role"
        point = status.last_sync_time
        say(f"{resource.name}: {role}, {status.phase}, last point {point or 'none'}")
        # The messages about single PVCs are printed below the table.
        if status.message and not status.message.startswith("PVC "):
            say(status.message)
        _render_claims(out, status.claims, point)
        if status.request and status.request.is_running:
            say(f"Running: {status.request.action.lower()} {status.request.message}")
        for drill in status.drills:
            say(f"Drill: namespace {drill.namespace}, as of {drill.time}")
        for title, items in (("Diverged snapshot", status.diverged), ("No longer replicated", status.retained)):
            for each in items:
                say(f"{title}: {each}")


@app.command("status")
def show_status(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="Show only this CurveReplication.")] = "",
    output: OutputOption = Format.TABLE,
) -> None:
    """Show this site's role, and the time to which a failover would return each PVC."""
    kubectl: Kubectl = context.obj
    resources = [kubectl.require(CurveReplication, name)] if name else kubectl.list(CurveReplication)
    data = [{"name": each.name, **each.status} for each in resources]
    show(data, output, lambda out: _render_status(out, resources))
    if resources:
        _warn_if_unprotected(context.obj)


@app.command()
def drill(
    context: typer.Context,
    name: NameArgument,
    to: Annotated[str, typer.Option("--to", help="The namespace for the copies. It is created if it is missing.")],
    classes: ClassOption = None,
    timeout: TimeoutOption = _DAY_SECONDS,
) -> None:
    """Test a failover by copying the standby's PVCs, with their latest replicated data, into another namespace.

    To end the drill, delete that namespace.
    """
    operation = _Operation(context.obj, name, timeout, classes)
    user = operation.ensure_namespace(to)
    status, _ = operation.request("Drill", namespace=to)
    operation.bind_claims(user, next((each.time for each in status.drills if each.namespace == to), None))
    say(f"To end the drill, run: kubectl delete namespace {shell_word(to)}")


@app.command()
def promote(
    context: typer.Context,
    name: NameArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Do not wait for the other site. This loses what it has not sent.")
    ] = False,
    classes: ClassOption = None,
    timeout: TimeoutOption = _DAY_SECONDS,
) -> None:
    """Make this site the primary, create the missing PVCs, and wait until all have their data."""
    operation = _Operation(context.obj, name, timeout, classes)
    status, _ = operation.request("Promote", force=force)
    say(f"This site is the primary of {name}, as of {status.last_sync_time or 'its start'}.")
    operation.bind_claims(operation.ensure_namespace(operation.spec.claims.namespace), status.last_sync_time)


@app.command()
def demote(
    context: typer.Context,
    name: NameArgument,
    force: Annotated[
        bool, typer.Option("--force", help="After a failover: keep unsent writes in diverged snapshots.")
    ] = False,
    timeout: TimeoutOption = _DAY_SECONDS,
) -> None:
    """Make this site the standby. Stop the application first.

    Shared PVCs are backed up and then deleted, so that no pod can use their outdated files.
    """
    operation = _Operation(context.obj, name, timeout)
    user = context.obj.in_namespace(operation.spec.claims.namespace)
    _warn_if_unprotected(context.obj)
    status, request = operation.request("Demote", force=force)
    for claim, backup in request.backups.items():
        user.delete(PersistentVolumeClaim, claim)
        user.wait_until_deleted(PersistentVolumeClaim, claim, _DELETION_SECONDS)
        say(f"Deleted the shared PVC {claim}. Its files are in the backup {backup}.")
    for each in status.diverged:
        say(f"Diverged snapshot: {each}")
    say(f"This site is the standby of {name}.")
