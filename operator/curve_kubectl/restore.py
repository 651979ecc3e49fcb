"""`kubectl curve restore`: create the PVCs of a namespace again, each from its newest source.

A *source* holds the data that a PVC had at some time. A snapshot or a backup is *copied* into a new volume, through a
temporary VolumeSnapshot, the *helper*. A retained volume or one in the trash is bound to the PVC again instead.

`restore_search` finds the sources, `restore_sources` chooses among them, and `restore_steps` makes the changes. `run`
shows the order. The command continues when it is repeated after an interruption: a PVC's data source or volume shows
whether an earlier command has created it, and from which source. Its only state of its own is the record of a PVC
that it is replacing, which `replaced_claims` keeps.

`curve(...)` runs a `curve` command and returns its JSON output. `user` is a kubectl client for a namespace that is
being restored. `source.shared` tells the source of a shared PVC from that of a block PVC. `source.reference` is the
KIND/NAME by which `--from` names it, and `source.entry` is set if its volume is in the trash.

`--replace` *sets aside* an existing PVC's volume: it deletes the PVC, and retains the volume, which is then *replaced*.
Besides the sources, a search finds three kinds of volumes that can override the choice of a source:

    origins   retained or deleted volumes that earlier commands have already bound to their PVCs again
    purged    volumes that were purged from the trash after an earlier command had failed to take them out
    orphans   volumes that exist in Curve without a PersistentVolume. They may have the newest data, but cannot be bound
"""

import dataclasses
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any

import typer

from curve_kube import claim_record, restore_rules, selectors
from curve_kube.claim_record import ClaimRecord
from curve_kube.objects.core import Node
from curve_kube.objects.meta import SELECTED_NODE
from curve_kube.objects.pods import Pod, PodTemplate
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl import recreate, replaced_claims, restore_search, restore_sources, restore_steps
from curve_kubectl.client import Curve, Kubectl
from curve_kubectl.encryption import Encryption
from curve_kubectl.migrate.state import claim_ref_of, is_reserved_for, key_of
from curve_kubectl.options import OutputOption
from curve_kubectl.restore_inventory import MISSING
from curve_kubectl.restore_search import Findings
from curve_kubectl.restore_sources import Kind, Source, format_time
from curve_kubectl.restore_steps import data_source_of
from curve_operator.names import MIGRATION_KEY, abbreviate
from curve_storage.cli.output import Column, Format, show_rows
from curve_storage.cli.terminal import say
from curve_storage.errors import AlreadyExists, CurveError, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.units import format_age, format_size

POLL_SECONDS = 3.0
RETRY_ANNOTATION = "csi.curve.io/retry"
"""Any change of a PVC makes Kubernetes and the provisioner retry at once, instead of after up to 30 seconds."""
_SOURCE_COLUMNS = (
    Column("NAMESPACE", lambda row: row["namespace"]),
    Column("PVC", lambda row: row["name"]),
    Column("SOURCE", lambda row: row["source"]),
    Column("AS OF", lambda row: row["taken"]),
    Column("AGE", lambda row: format_age(row["age_seconds"]), right=True),
    Column("SIZE", lambda row: format_size(row["size"]), right=True),
)
_LIST_COLUMNS = (*_SOURCE_COLUMNS, Column("DEFECT", lambda row: row["defect"]))
_COLUMNS = (*_SOURCE_COLUMNS, Column("RESULT", lambda row: row["result"]))


@dataclass(frozen=True)
class Request:
    """What to restore. An empty `namespace` means all of them, and `classes` maps stored StorageClasses to others.

    `sources` has kinds, such as "backup", and references to single sources. It is empty if any source will do.
    """

    namespace: str
    to: str = ""
    names: Sequence[str] = ()
    at: datetime | None = None
    cluster: str = ""
    classes: Mapping[str, str] = field(default_factory=dict)
    sources: Sequence[str] = ()
    replace: bool = False

    @property
    def kinds(self) -> set[Kind]:
        """The kinds of sources that may be used. Raises ValueError for an unknown one."""
        if self.sources:
            return {Kind(each.partition("/")[0]) for each in self.sources}
        # A test of the backups in another namespace must not take away the volumes of the real one.
        return {Kind.SNAPSHOT, Kind.BACKUP} if self.to not in ("", self.namespace) else set(Kind)

    @property
    def names_single_sources(self) -> bool:
        """Whether `sources` has only references, as the dashboard passes them, and no whole kind."""
        return bool(self.sources) and all("/" in each for each in self.sources)

    @property
    def searched_kinds(self) -> set[Kind]:
        """The kinds to search for. The volumes without a PersistentVolume are found with the retained ones."""
        return self.kinds | {Kind.RETAINED} if self.names_single_sources else self.kinds

    def admits(self, source: Source) -> bool:
        """Return whether a source matches all conditions of the request."""
        at_ms = None if self.at is None else restore_sources.to_milliseconds(self.at)
        return (
            self.namespace in ("", source.namespace)
            and self.cluster in ("", source.cluster)
            and (not self.names or source.name in self.names)
            and restore_rules.is_as_of(source.taken_ms, at_ms)
            and source.kind in self.kinds
            and (not self.sources or source.kind in self.sources or source.reference in self.sources)
        )


@dataclass
class Restore:
    """The restore of one PVC into `namespace`.

    `result` is "planned" before the PVC is created, "pending" until it is bound, and then "restored". It is "exists" if
    another PVC has the name, "needs a pod" if only a pod can choose its place, and otherwise "failed".

    Attributes:
        history: All sources of the PVC that match the request.
        existing: The PVC that had the name when the command began.
        is_replacing: Whether that PVC is to be replaced.
        replaced_record: The record of the PVC that this command or an interrupted one deletes to replace it.
        is_class_chosen: Whether the user has chosen the StorageClass with `--class`.
        last_event: The provisioner's message that was printed last.
        may_be_local: Whether the class may use a local pool, in which case the command must not choose a node.
    """

    source: Source
    namespace: str
    history: Sequence[Source] = ()
    storage_class: StorageClass = field(default_factory=StorageClass)
    existing: PersistentVolumeClaim | None = None
    is_replacing: bool = False
    replaced_record: ClaimRecord | None = None
    is_class_chosen: bool = False
    result: str = "planned"
    last_event: str = ""
    may_be_local: bool = False

    def report(self, text: object) -> None:
        say(f"{self.namespace}/{self.source.name}: {text}", err=True)

    def fail(self, cause: object) -> None:
        self.result = "failed"
        self.report(f"cannot restore the PVC: {cause}")

    def is_source_of(self, claim: PersistentVolumeClaim) -> bool:
        """Return whether a PVC was created from this restore's source, by this command or an earlier one."""
        if self.source.is_copied:
            return data_source_of(claim) == restore_sources.helper_name(self.source, self.namespace)
        return claim.spec.volume_name == self.source.id

    @property
    def is_source_in_use(self) -> bool:
        """Whether the existing PVC still has the volume of which the source was taken, so that nothing was lost."""
        return self.existing is not None and self.existing.spec.volume_name == self.source.volume != ""


_RestoresByClaim = dict[tuple[str, str], Restore]
"""Restores by the namespace and the name that the PVC has in its source."""


def _warn(warnings: Sequence[str]) -> None:
    for each in warnings:
        say(f"warning: {each}", err=True)


def _age_of(source: Source) -> float:
    return max((datetime.now(UTC) - source.taken).total_seconds(), 0.0)


def select(found: Findings, request: Request, find_uid: Callable[[str], str] = lambda _: "") -> list[Restore]:
    """Choose the source of each PVC, and print warnings about the choice.

    `find_uid` returns the UID that a namespace has now, or "" if it does not exist.

    Raises:
        NotFound: No source matches, or none of a PVC that the request names.
        InvalidArgument: A namespace has sources of several clusters.
    """
    _warn(found.warnings)
    # A volume that was replaced is newer than its replacement, so a repeated command would otherwise return to it.
    usable = [each for each in found.sources if not each.is_replaced or each.reference in request.sources]
    restores = _choose_newest(found, usable, request, find_uid)
    # Each of the next three steps overrides the earlier choices for some PVCs.
    _keep_recovered_volumes(found, request, restores)
    _fail_purged_volumes(found, request, restores)
    _fail_orphaned_volumes(found, request, restores)
    for each in filter(request.admits, found.sources):
        other = restores.get((each.namespace, each.name))
        if each not in usable and (other is None or other.source.taken <= each.taken):
            _warn([f"{each} is in a volume that --replace has set aside. To use it, add --from {each.reference}"])
    missing = sorted(set(request.names) - {name for _, name in restores})
    if missing or not restores:
        raise NotFound(
            f"there is no deleted volume, snapshot or complete backup of {', '.join(missing) or 'a PVC'} that matches",
            where=f"namespace {request.namespace}" if request.namespace else "",
            todo="See what there is: kubectl curve restore --all-namespaces --list",
        )
    return [restore for _, restore in sorted(restores.items())]


def _choose_newest(
    found: Findings, usable: Sequence[Source], request: Request, find_uid: Callable[[str], str]
) -> _RestoresByClaim:
    """Return a restore of each PVC from the newest of its `usable` sources that the request admits."""
    by_namespace: dict[str, list[Source]] = defaultdict(list)
    for each in filter(request.admits, usable):
        by_namespace[each.namespace].append(each)
    restores: _RestoresByClaim = {}
    for namespace, candidates in by_namespace.items():
        chosen, warnings = restore_sources.choose(candidates, datetime.now(UTC))
        _warn(warnings)
        # A namespace may have been deleted and created again for another tenant. To notice that, `_check_tenant` needs
        # all sources under this namespace's name, even those that the request excludes.
        related = [each for each in usable if (each.namespace, each.cluster) == (namespace, candidates[0].cluster)]
        live_uid = find_uid(namespace)
        for each in chosen:
            history = [other for other in candidates if other.name == each.name]
            restore = restores[namespace, each.name] = Restore(each, request.to or namespace, history)
            if _find_origin(found, request, restore) is None:
                _check_tenant(restore, related, live_uid, is_named=bool(request.names))
    return restores


def _keep_recovered_volumes(found: Findings, request: Request, restores: _RestoresByClaim) -> None:
    """Choose the volumes that earlier commands have already given back to their PVCs, unless a source is newer.

    Such a volume is no longer among the sources, because it is in use again. Older sources must not take its place.
    """
    for origin in filter(request.admits, found.origins):
        other = restores.get((origin.namespace, origin.name))
        if request.to in ("", origin.namespace) and (other is None or _find_origin(found, request, other)):
            restores[origin.namespace, origin.name] = Restore(origin, origin.namespace)


def _fail_purged_volumes(found: Findings, request: Request, restores: _RestoresByClaim) -> None:
    """Fail the PVCs whose volumes were purged from the trash after an earlier command had begun to recover them.

    The PersistentVolume from that attempt would still bind to the PVC, which would then look restored.
    """
    for each in filter(request.admits, found.purged):
        if request.to in ("", each.namespace):
            restore = restores[each.namespace, each.name] = Restore(each, each.namespace)
            restore.fail(
                f"its volume has been purged from the trash. To use an older source, delete pv/{each.id} and any PVC "
                "that is bound to it, and repeat the command"
            )


def _fail_orphaned_volumes(found: Findings, request: Request, restores: _RestoresByClaim) -> None:
    """Fail the PVCs whose newest data may be in an *orphan*, a volume that has lost its PersistentVolume."""
    for each in _list_blocking_orphans(found, request, restores):
        restore = restores[each.namespace, each.name] = Restore(each, request.to or each.namespace)
        restore.fail(
            f"the volume {each.id} has no PersistentVolume. {restore_rules.BIND_ORPHAN}. To do without its data, run "
            "`kubectl curve restore` with --at, or with only a kind of source, as in --from backup"
        )


def _list_blocking_orphans(found: Findings, request: Request, chosen: Collection[tuple[str, str]]) -> list[Source]:
    """Return the volumes without a PersistentVolume whose PVCs must not get older data.

    A user can exclude such a volume with `--at`, or by naming only other kinds of sources. Naming a single source does
    not exclude it, because the user has picked that source from a list that omits these volumes. `chosen` has the
    namespace and name of each PVC for which a source has been chosen.
    """
    if not request.names_single_sources:
        return list(filter(request.admits, found.orphans))
    unrestricted = dataclasses.replace(request, sources=())
    return [each for each in found.orphans if (each.namespace, each.name) in chosen and unrestricted.admits(each)]


def _find_origin(found: Findings, request: Request, restore: Restore) -> Source | None:
    """Return the volume that an earlier command has given back to a PVC, unless the chosen source is newer."""
    for each in filter(request.admits, found.origins):
        is_same_claim = (each.namespace, each.name) == (restore.namespace, restore.source.name)
        if is_same_claim and each.taken >= restore.source.taken.replace(microsecond=0):
            return each
    return None


def _check_tenant(restore: Restore, sources: Sequence[Source], live_uid: str, *, is_named: bool) -> None:
    """Warn if the chosen source is of an earlier namespace of the same name, which may have had another tenant.

    If the present namespace has sources of its own, the restore also fails, unless the user has named the PVC. If it
    has none, it has probably been created just to restore the lost one.

    Args:
        sources: All sources of namespaces with that name, oldest first.
        live_uid: The UID of the namespace, or "" if it does not exist.
    """
    # If the namespace does not exist, the one that made the newest source counts as the present one.
    present_uid = live_uid or restore_sources.find_latest_namespace(sources, datetime.now(UTC))
    if restore.source.namespace_uid == present_uid:
        return
    belongs = "belongs" if restore.source.namespace_uid else "may belong"
    _warn([f"{restore.source} {belongs} to an earlier namespace of that name, and may have another tenant's data"])
    if not is_named and any(each.namespace_uid == present_uid for each in sources):
        restore.fail(f"it {belongs} to an earlier namespace. If the tenant is the same, give its name as an argument")


def check_claims_and_classes(
    kubectl: Kubectl, restores: Sequence[Restore], drivers: Mapping[str, bool], request: Request
) -> None:
    """Look up the StorageClass and any existing PVC for each restore, and update its result accordingly.

    The command may be repeated after an interruption, and a schedule may have made newer backups in between. A PVC
    that is still being restored then keeps its older source. The PVCs that do not exist yet get the newer ones, and a
    warning says so if that mixes block PVCs of different instants.

    `drivers` tells for each of Curve's CSI drivers whether it is the file system driver.
    """
    classes = {each.name: each for each in kubectl.list(StorageClass)}
    claims = {namespace: _list_claims(user) for namespace, user in _clients(kubectl, restores).items()}
    saved_records = replaced_claims.load(kubectl)
    older_block_sources: dict[str, Source] = {}
    for each in restores:
        saved = saved_records.get((each.namespace, each.source.name))
        if saved and saved.spec.volume_mode == each.source.claim.spec.volume_mode:
            each.replaced_record = saved
        claim = each.existing = claims[each.namespace].get(each.source.name)
        if claim and (older := _find_older_source(each, claim)):
            if not older.shared:
                older_block_sources[each.namespace] = older
            # Follow the restore that is under way. A PVC that is already bound to the older source counts as existing.
            if claim.status.phase != "Bound":
                each.source = older
        _check_existing(each, request)
        # The PVC that is replaced shows what its deployment tool wants now.
        replaced = claim if each.is_replacing else each.replaced_record
        stored_class = (replaced and replaced.spec.storage_class_name) or each.source.storage_class
        class_name = request.classes.get(stored_class, stored_class)
        each.storage_class = classes.get(class_name, StorageClass())
        each.is_class_chosen = stored_class in request.classes
        # The class is missing, belongs to a foreign driver, or provides the other kind of PVC.
        is_unsuitable = drivers.get(each.storage_class.provisioner) != each.source.shared
        # No class helps with a missing source, which `check_defects` reports.
        needs_class = each.source.is_copied and MISSING not in each.source.defects
        if each.result in ("planned", "pending") and needs_class and is_unsuitable:
            kind = "shared" if each.source.shared else "block"
            cause = "its source does not record a StorageClass. Choose one"
            if class_name:
                cause = f"this Curve cluster has no StorageClass {class_name!r} for {kind} volumes. "
                cause += "Create it, or choose another"
            each.fail(f"{cause} with --class {stored_class}=NAME")
    _warn_of_mixed_instants(restores, older_block_sources)


def _find_older_source(restore: Restore, claim: PersistentVolumeClaim) -> Source | None:
    """Return the source that an earlier command has copied into a PVC, if that is not the one chosen now."""
    sources = {restore_sources.helper_name(each, restore.namespace): each for each in restore.history}
    source = sources.get(data_source_of(claim))
    return None if source == restore.source else source


def _check_existing(restore: Restore, request: Request) -> None:
    """Update a restore from the PVC that has its name, if any."""
    claim = restore.existing
    source = restore.source
    if claim is None:
        return
    is_bound = claim.status.phase == "Bound"
    # By naming it, the user can return to the same snapshot or backup again and again.
    is_wanted_again = request.replace and is_bound and source.is_copied and source.reference in request.sources
    if claim.is_deleting:
        restore.fail("a PVC of this name is still being deleted. Repeat the command when it is gone")
    elif restore.is_source_of(claim) and not is_wanted_again:
        # The volume of an interrupted command may still be in the trash.
        if source.entry is None:
            restore.result = "restored" if is_bound else "pending"
        if request.replace and restore.result == "restored":
            restore.report(f"it has already been restored from {source.reference}. To replace it, use --from KIND/NAME")
    elif not request.replace:
        restore.result = "exists"
        restore.report("the PVC exists, and is left unchanged. To restore it and keep its volume, add --replace")
    elif claim.spec.volume_mode != source.claim.spec.volume_mode:
        restore.fail(f"the existing PVC has the volumeMode {claim.spec.volume_mode}, unlike its source")
    else:
        restore.is_replacing = True


def check_defects(restores: Sequence[Restore], request: Request) -> None:
    """Fail each restore whose source is missing, or has a defect that the user has not accepted by naming it."""
    for each in restores:
        source = each.source
        defect = next((defect for defect in source.defects if defect.needs_consent), None)
        # A PVC that is bound to a missing volume only looks restored. A finished copy no longer needs its source.
        needs_source = each.result in ("planned", "pending") or (each.result == "restored" and not source.is_copied)
        alternative = "--at" if source.kind is Kind.BACKUP else "--from backup"
        remedy = f"To use older data, choose a source from --list with --from, or use {alternative}"
        if MISSING in source.defects and needs_source:
            each.fail(f"{source.reference} {MISSING.text}. {remedy}")
        elif defect and each.result == "planned" and source.reference not in request.sources:
            each.fail(f"{source.reference} {defect.text}. {remedy}. To use it anyway, add --from {source.reference}")


def check_obstacles(kubectl: Kubectl, restores: Sequence[Restore]) -> None:
    """Fail each restore whose PVC is being migrated, would get another volume, or would replace one that a pod uses."""
    planned = [each for each in restores if each.result == "planned"]
    volumes = kubectl.list(PersistentVolume) if planned else []
    # A `claimRef` without a UID reserves a volume for any future PVC of that name.
    reserved = [each for each in volumes if not claim_ref_of(each).uid]
    # The volume of an unfinished migration is no source: it may be another driver's, or be in use by the copying pod.
    migrating = {
        each.metadata.labels.get(MIGRATION_KEY): each.name
        for each in volumes
        if MIGRATION_KEY in each.metadata.annotations
    }
    replacing = _clients(kubectl, [each for each in planned if each.is_replacing])
    pods = {namespace: user.list(Pod) for namespace, user in replacing.items()}
    for each in planned:
        name = each.source.name
        others = [volume.name for volume in reserved if is_reserved_for(volume, each.namespace, name)]
        others = [other for other in others if each.source.is_copied or other != each.source.id]
        # A pod that has completed also prevents the deletion of its PVC.
        users = [pod.name for pod in pods.get(each.namespace, ()) if pod.spec.node_name and name in pod.claim_names]
        if migrated := migrating.get(key_of(each.namespace, name)):
            each.fail(
                f"its newest data is in pv/{migrated}, whose migration is unfinished. Repeat `kubectl curve migrate`, "
                f"or cancel that with --back-to {migrated}"
            )
        elif others:
            each.fail(
                f"pv/{others[0]} is reserved for its name, and would be bound instead. Finish the restore or migration "
                "that has reserved it, or delete that PersistentVolume"
            )
        elif users and each.is_replacing:
            each.fail(f"these pods use the existing one: {abbreviate(users)}. Stop them, and repeat the command")


def _warn_of_mixed_instants(restores: Sequence[Restore], earlier: Mapping[str, Source]) -> None:
    """Warn of each namespace that gets newer block sources than the one that was `earlier` restored into it."""
    # A schedule backs up the block PVCs of a namespace at one instant. Restoring some of them from one run and the rest
    # from a later one loses that consistency, for example between a database and its replica.
    unfinished = {each.namespace for each in restores if each.result == "planned" and not each.source.shared}
    _warn(
        [
            f"an earlier command has restored {source}, and this one uses later sources, so a replica can be ahead "
            f"of its source. For the same instant, use --at {format_time(source.taken)}"
            for namespace, source in earlier.items()
            if namespace in unfinished
        ]
    )


def check_encryption(kubectl: Kubectl, curve: Curve, restores: Sequence[Restore]) -> None:
    """Fail each copy of an encrypted PVC into a StorageClass that does not encrypt.

    If the user has chosen that class with `--class`, only print a warning.
    """
    encryption = Encryption(curve)

    def was_encrypted(restore: Restore) -> bool:
        source = restore.source
        # A snapshot is judged by its former class, if the PVC gets another one. Only a backup records `is_encrypted`.
        if source.kind is not Kind.SNAPSHOT or source.storage_class in ("", restore.storage_class.name):
            return source.is_encrypted
        former = kubectl.get(StorageClass, source.storage_class)
        return former is not None and encryption.is_class_encrypted(former)

    for each in restores:
        name = each.storage_class.name
        if each.result != "planned" or not was_encrypted(each) or encryption.is_class_encrypted(each.storage_class):
            continue
        problem = f"it was encrypted, but the StorageClass {name!r} " + (
            "has no encrypted file system" if each.source.shared else "does not encrypt"
        )
        if each.is_class_chosen:
            _warn([f"{each.namespace}/{each.source.name}: {problem}"])
        else:
            each.fail(f"{problem}. Choose another with --class {name}=NAME, or accept this with --class {name}={name}")


def mark_local(curve: Curve, restores: Sequence[Restore]) -> None:
    """Mark the restores into a local pool, whose PVCs need a pod to determine their node.

    A pool that does not exist yet also counts, because it may be local.
    """
    named = [each for each in restores if each.source.is_copied and each.storage_class.parameters.get("pool")]
    # A local pool is listed only as POOL@NODE, so the plain name that a class gives it is not in the list.
    listed = {each["name"] for each in curve("pool", "list")} if named else set()
    for each in named:
        each.may_be_local = each.storage_class.parameters["pool"] not in listed


def _clients(kubectl: Kubectl, restores: Sequence[Restore]) -> dict[str, Kubectl]:
    return {each.namespace: kubectl.in_namespace(each.namespace) for each in restores}


def _list_claims(user: Kubectl) -> dict[str, PersistentVolumeClaim]:
    return {each.name: each for each in user.list(PersistentVolumeClaim)}


def _list_own_helpers(found: Findings, request: Request) -> set[str] | None:
    """Return the names of the helpers that a command may delete, or None for all of its namespaces.

    Commands for different PVCs of a namespace may run at the same time, as the dashboard's do. One must not delete the
    helper that another has just created, and to which no PVC refers yet.
    """
    if not request.names:
        return None
    own = [each for each in found.sources if each.name in request.names]
    return {restore_sources.helper_name(each, request.to or each.namespace) for each in own}


def create(kubectl: Kubectl, curve: Curve, restores: Sequence[Restore], helpers: set[str] | None) -> None:
    """Create the missing namespaces and PVCs. The failure of one PVC does not affect the others."""
    planned = [each for each in restores if each.result == "planned"]
    for each in planned:
        source = each.source
        each.report(f"restoring {source.reference} of {format_time(source.taken)}, {format_age(_age_of(source))} ago")
    clients = _clients(kubectl, planned)
    for user in clients.values():
        user.ensure_namespace()
        # An earlier attempt may have left objects that are bound to a VolumeSnapshot that no longer exists.
        restore_steps.delete_helpers(user, helpers)
    for each in planned:
        try:
            _start(kubectl, curve, each)
        except CurveError as error:
            each.fail(error)
        else:
            each.result = "pending"
    for each in restores:
        if each.replaced_record and each.result != "failed":
            replaced_claims.forget(kubectl, each.replaced_record)


def _start(kubectl: Kubectl, curve: Curve, restore: Restore) -> None:
    """Prepare the source of a restore, and create its PVC. Raises CurveError."""
    user = kubectl.in_namespace(restore.namespace)
    source = restore.source
    replaced = restore.existing if restore.is_replacing else None
    # An interrupted command has created the PVC already, but its volume is still in the trash.
    if restore.existing and replaced is None:
        restore_steps.take_back_volume(user, curve, source)
        return
    if replaced and (live := user.get_manifest(PersistentVolumeClaim, source.name)):
        restore.replaced_record = claim_record.from_live_claim(live)
    record = restore.replaced_record or source.claim
    manifest = restore_sources.build_claim(source, record, restore.namespace, restore.storage_class.name)
    restore_steps.check_admission(user, manifest, replaced)
    if replaced and restore.replaced_record:
        replaced_claims.save(kubectl, restore.replaced_record)
    # An old PVC without a volume is deleted first. Otherwise it would bind to the volume that is reserved below.
    if replaced and not replaced.spec.volume_name:
        restore_steps.set_aside(user, replaced)
    # The source comes before the PVC, so that the PVC never exists without it.
    if source.is_copied:
        size = manifest["spec"]["resources"]["requests"]["storage"]
        restore_steps.create_helpers(user, source, restore.storage_class.provisioner, size)
    else:
        restore_steps.take_back_volume(user, curve, source)
    if replaced and replaced.spec.volume_name and (old := restore_steps.set_aside(user, replaced)):
        restore.report(f"its old volume pv/{old} is retained. To go back, use --replace --from {Kind.RETAINED}/{old}")
    # A controller may have created the PVC first. `_follow` finds out whether that one gets the data.
    with suppress(AlreadyExists):
        restore_steps.create_claim(user, manifest, has_replaced=replaced is not None)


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
                    _follow(user, each, claims.get(each.source.name), messages)
        if time.monotonic() >= deadline:
            return
        if any(each.result == "pending" for each in pending):
            time.sleep(POLL_SECONDS)


def _follow(user: Kubectl, restore: Restore, claim: PersistentVolumeClaim | None, messages: Mapping[str, str]) -> None:
    """Update a pending restore from its PVC, and choose a node if the PVC waits for one.

    `messages` has a provisioning event for each PVC UID.
    """
    if claim is None:
        restore.fail("it was deleted in the meantime")
        return
    # A PVC that is to get a retained or recovered volume has no volume name until Kubernetes has bound it.
    may_bind = not restore.source.is_copied and not claim.spec.volume_name
    if not (may_bind or restore.is_source_of(claim)):
        restore.fail("something else has created it in the meantime. Suspend that, and repeat with --replace")
        return
    if claim.status.phase == "Bound":
        restore.result = "restored"
        return
    if not restore.source.is_copied:
        # Kubernetes may have seen the PVC before the reservation. A change makes it look again at once.
        with suppress(NotFound):
            user.annotate(claim, {RETRY_ANNOTATION: format_time(datetime.now(UTC))})
        return
    # The provisioner reports a download that is still running as a failure, with its progress.
    message = messages.get(claim.uid, "").rpartition("desc = ")[2]
    if message and message != restore.last_event:
        restore.last_event = message
        restore.report(message)
    binds_late = restore.storage_class.waits_for_consumer
    if binds_late and SELECTED_NODE not in claim.metadata.annotations:
        if not restore.may_be_local and (node := choose_node(user, restore.storage_class)):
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


def _clean_up(user: Kubectl, results: Mapping[str, str], helpers: set[str] | None) -> None:
    """Finish what this command or an interrupted one has left in a namespace. `results` is by the name of the PVC."""
    for claim in user.list(PersistentVolumeClaim):
        # The creator of a PVC manages all its fields. Release them, so that Helm or Argo CD can change them later.
        if recreate.needs_handover(claim):
            recreate.hand_over(user, claim.name)
        # A volume that was set aside and is now in use again gets its former reclaim policy back.
        if results.get(claim.name) == "restored":
            restore_steps.restore_policy(user, claim)
    restore_steps.delete_helpers(user, helpers)


def run(
    kubectl: Kubectl, curve: Curve, drivers: Mapping[str, bool], request: Request, seconds: float, *, dry_run: bool
) -> list[Restore]:
    """Restore PVCs, waiting at most `seconds` for their data, and return the result for each."""
    found = restore_search.search(
        kubectl, curve, drivers, request.namespace, request.searched_kinds, skip_unreadable=request.names_single_sources
    )
    restores = select(found, request, partial(restore_search.find_namespace_uid, kubectl))
    check_claims_and_classes(kubectl, [each for each in restores if each.result == "planned"], drivers, request)
    check_defects(restores, request)
    check_obstacles(kubectl, restores)
    check_encryption(kubectl, curve, restores)
    mark_local(curve, restores)
    if not dry_run:
        helpers = _list_own_helpers(found, request)
        create(kubectl, curve, restores, helpers)
        wait(kubectl, restores, seconds)
        for user in _clients(kubectl, restores).values():
            results = {each.source.name: each.result for each in restores if each.namespace == user.namespace}
            _clean_up(user, results, helpers)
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


def _describe(source: Source, namespace: str) -> dict[str, Any]:
    return {
        "namespace": namespace,
        "name": source.name,
        "source": source.reference,
        "taken": format_time(source.taken),
        "age_seconds": int(_age_of(source)),
        "size": source.size,
        "replaced": source.is_replaced,
        "defect": "; ".join(each.text for each in source.defects),
    }


def count_unfinished(restores: Sequence[Restore], request: Request, *, dry_run: bool) -> int:
    """Return how many PVCs do not have the data that the user has asked for."""
    if dry_run:
        return sum(each.result == "failed" for each in restores)
    # An existing PVC that still has its original volume is no failure, unless the user has named it. One with another
    # volume is, because a deployment tool may have created it again, empty.
    left = [each for each in restores if each.result == "exists" and (request.names or not each.is_source_in_use)]
    return len(left) + sum(each.result in ("failed", "pending") for each in restores)


def restore_claims(
    context: typer.Context,
    names: Annotated[list[str] | None, typer.Argument(metavar="[PVC]...", help="Restore only these PVCs.")] = None,
    to: Annotated[str, typer.Option("--to", help="Restore into this namespace instead.")] = "",
    all_namespaces: Annotated[bool, typer.Option("--all-namespaces", "-A", help="Restore every namespace.")] = False,
    sources: Annotated[
        list[str] | None,
        typer.Option(
            "--from",
            metavar="KIND[/NAME]",
            help="Use only sources of the kind trash, retained, snapshot or backup, or only this one. Repeatable.",
        ),
    ] = None,
    at: Annotated[str, typer.Option(help="Ignore sources after this time, such as 2027-01-31T12:00Z.")] = "",
    replace: Annotated[
        bool, typer.Option("--replace", help="Replace existing PVCs, and retain their volumes.")
    ] = False,
    cluster_id: Annotated[str, typer.Option(help="The cluster that made the backups, if there are several.")] = "",
    classes: Annotated[
        list[str] | None, typer.Option("--class", help="Replace a StorageClass, as in OLD=NEW. Repeatable.")
    ] = None,
    list_all: Annotated[bool, typer.Option("--list", help="Only list all sources, oldest first.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be restored.")] = False,
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait for the data.")] = 86400.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore the PVCs of a namespace, each from its newest source, and wait until they are bound.

    A source is a volume in the trash, a retained volume, a snapshot or a backup. The namespace is created if it is
    missing. To continue after an interruption, repeat the command.
    """
    kubectl: Kubectl = context.obj
    if all_namespaces and (to or names):
        raise InvalidArgument("--all-namespaces takes neither --to nor names of PVCs", todo="Use --namespace")
    if not all("=" in each for each in classes or ()):
        raise InvalidArgument("--class needs two names", todo="Use the form OLD=NEW")
    if unknown := [each for each in sources or () if each.partition("/")[0] not in list(Kind)]:
        raise InvalidArgument(f"{unknown[0]!r} is not a kind of source", todo=f"Use one of {', '.join(Kind)}")
    request = Request(
        namespace="" if all_namespaces else kubectl.for_claims().namespace,
        to=to,
        names=[each.removeprefix("pvc/") for each in names or ()],
        at=_parse_time(at) if at else None,
        cluster=cluster_id,
        classes={old: new for old, _, new in (each.partition("=") for each in classes or ())},
        sources=sources or (),
        replace=replace,
    )
    curve = kubectl.connect_to_curve()
    drivers = find_installed_drivers(kubectl)
    if list_all:
        found = restore_search.search(kubectl, curve, drivers, request.namespace, request.kinds, skip_unreadable=True)
        _warn(found.warnings)
        rows = [_describe(each, each.namespace) for each in found.sources if request.admits(each)]
        show_rows(rows, _LIST_COLUMNS, output, empty="There is nothing from which to restore a PVC.")
        return
    restores = run(kubectl, curve, drivers, request, timeout, dry_run=dry_run)
    rows = [_describe(each.source, each.namespace) | {"result": each.result} for each in restores]
    show_rows(rows, _COLUMNS, output, empty="")
    if count := count_unfinished(restores, request, dry_run=dry_run):
        raise FailedPrecondition(
            f"{count} of {len(restores)} PVC(s) are not restored",
            todo="Remove the causes that are shown above, and repeat the command. Downloads continue in the meantime",
        )
