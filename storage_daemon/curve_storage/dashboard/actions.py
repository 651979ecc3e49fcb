"""The forms of actions: what they ask for, what effect they announce, and which input they accept.

An *action* is a change that a user starts from the dashboard. Its *target* is the name of a PVC, the ID of a disk or of
a volume in the trash, or empty for a metadata backup. Forms are built from the user's `View`, so nobody can act on an
object that they cannot see.

`state.unknown["backups"]` is absent if the backups were listed, NO_BACKUP_STORE if the cluster has no backup target,
and otherwise the reason why the listing failed.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial

from curve_storage.dashboard.backend import Action, ActionKind
from curve_storage.dashboard.pages import find_impact
from curve_storage.dashboard.rendering import format_duration
from curve_storage.dashboard.view import View
from curve_storage.diagnosis.model import BLOCK, NO_BACKUP_STORE, ClusterState, Volume
from curve_storage.diagnosis.restore_points import list_restore_points
from curve_storage.errors import FailedPrecondition, InvalidArgument, NotFound
from curve_storage.units import GiB, format_quantity, format_size, parse_size

_NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_CREATING = (ActionKind.SNAPSHOT, ActionKind.BACK_UP, ActionKind.RESTORE)
_MAX_NUMBER = 1 << 62
_MAX_NUMBER_LENGTH = 24


@dataclass(frozen=True)
class Field:
    """An input field of a form. All fields except "name" and "source" take a number or a size.

    For a field with a fixed list of options, `choices` maps each value to its label.
    """

    name: str
    label: str
    default: str = ""
    minimum: int = 0
    choices: Mapping[str, str] = field(default_factory=dict)

    def parse_number(self, text: str) -> int:
        if len(text) > _MAX_NUMBER_LENGTH or (number := parse_size(text)) > _MAX_NUMBER:
            raise InvalidArgument(f"the value of `{self.name}` is too large")
        if number < self.minimum:
            raise InvalidArgument(f"the value of `{self.name}` must be more than {format_quantity(self.minimum - 1)}")
        return number


@dataclass(frozen=True)
class Form:
    """The web form with which a user starts an action, such as a backup or a drain, on one object."""

    kind: ActionKind
    target: str
    title: str
    effect: str
    fields: tuple[Field, ...] = ()
    namespace: str = ""

    def parse(self, values: Mapping[str, str]) -> Action:
        """Return the action that the submitted values describe, or raise InvalidArgument."""
        if self.kind == ActionKind.RESTORE_DELETED:
            return Action(self.kind, self.target, source=self._parse_source(values))
        if self.kind in _CREATING:
            if not _NAME.fullmatch(name := values.get("name", "")):
                raise InvalidArgument("the name is not valid", todo="Use up to 63 lowercase letters, digits and dashes")
            source = self._parse_source(values) if self.kind == ActionKind.RESTORE else ""
            return Action(self.kind, self.target, name, source=source)
        numbers = {each.name: each.parse_number(values.get(each.name, "")) for each in self.fields}
        return Action(self.kind, self.target, numbers=numbers)

    def _parse_source(self, values: Mapping[str, str]) -> str:
        source = values.get("source", "")
        if not any(source in each.choices for each in self.fields):
            raise NotFound("the PVC has no such snapshot or backup", todo="Choose one from the list")
        return source


def create_form(kind: ActionKind, target: str, view: View) -> Form:
    """Return the form of an action, or raise NotFound or PermissionDenied if the user cannot see its target."""
    if kind in (ActionKind.EXPAND, ActionKind.LIMIT, *_CREATING):
        return _create_claim_form(kind, view.find_claim(target), view.state)
    view.require_cluster()
    if kind == ActionKind.RESTORE_DELETED:
        return _create_deleted_claim_form(target, view)
    if kind == ActionKind.BACK_UP_METADATA:
        return Form(
            kind,
            "",
            "Back up the metadata",
            "The backup is written to the cluster's backup target. Volumes stay in use.",
        )
    if kind == ActionKind.RECOVER:
        volume = next((each for each in view.state.trash if str(each.id) == target), None)
        if volume is None:
            raise NotFound("the volume is not in the trash")
        return Form(kind, target, f"Recover {volume.name}", "The volume returns to its path. No PVC is created.")
    # The remaining kinds are DRAIN and CANCEL_DRAIN.
    disk = next((each for each in view.state.disks if str(each.id) == target), None)
    if disk is None:
        raise NotFound("there is no such disk")
    if kind == ActionKind.CANCEL_DRAIN:
        return Form(kind, target, f"Cancel the drain of {disk}", "The disk accepts new data again.")
    impact = find_impact(view, f"disk/{target}")
    if not impact.fits or impact.bytes_to_copy is None:
        raise FailedPrecondition(f"cannot drain {disk}: {impact.obstacle}", todo="Add a disk first")
    effect = f"About {format_size(impact.bytes_to_copy)} is copied to other disks while all PVCs stay in use."
    return Form(kind, target, f"Drain {disk}", f"{effect} The empty disk is then retired permanently.")


def _create_deleted_claim_form(target: str, view: View) -> Form:
    sources = view.recovery.get_listing().group_by_claim().get(target) if view.recovery else None
    if not sources:
        raise NotFound("no source of this PVC is known", todo="Choose a PVC on the page Restore")
    choices = {
        each.reference: f"{format_duration(view.state.time - each.time)} ago: {each.reference}"
        + (" (set aside by a replacement)" if each.is_replaced else "")
        + (f" ({each.defect})" if each.defect else "")
        for each in sources
    }
    effect = (
        "The PVC is created again with its name, labels and StorageClass, and so is its namespace if that is missing. "
        "Everyone who can use that namespace gets the data. An existing PVC is never replaced."
    )
    source = Field("source", "Source", sources[0].reference, choices=choices)
    return Form(ActionKind.RESTORE_DELETED, target, f"Restore {target}", effect, (source,))


def _create_claim_form(kind: ActionKind, volume: Volume, state: ClusterState) -> Form:
    form = partial(Form, kind, volume.name, namespace=volume.namespace)
    if kind == ActionKind.SNAPSHOT:
        effect = "The PVC stays in use. The snapshot occupies more space as the PVC's data changes."
        name = Field("name", "Name of the snapshot", _suggest_name(volume, "snapshot", state.time))
        return form(f"Take a snapshot of {volume.name}", effect, (name,))
    if kind == ActionKind.BACK_UP:
        if state.unknown.get("backups") == NO_BACKUP_STORE:
            raise FailedPrecondition(
                f"cannot back up {volume.name}: the cluster has no backup target",
                todo="Ask an administrator to set one",
            )
        effect = (
            "The PVC stays in use while its changes since the last backup are uploaded. This backup never "
            "expires. It stays in the bucket, even after you delete its VolumeSnapshot, until an administrator "
            "deletes it."
        )
        name = Field("name", "Name of the backup", _suggest_name(volume, "backup", state.time))
        return form(f"Back up {volume.name}", effect, (name,))
    if kind == ActionKind.RESTORE:
        effect = f"A new PVC is created next to {volume.name}, which stays unchanged."
        if state.unknown.get("backups", NO_BACKUP_STORE) != NO_BACKUP_STORE:
            effect += " The backups could not be read, so this list may include damaged ones."
        name = Field("name", "Name of the new PVC", _suggest_name(volume, "restored", state.time))
        return form(f"Restore {volume.name}", effect, (_create_source_field(volume, state), name))
    if kind == ActionKind.EXPAND:
        effect = f"The PVC grows from {format_size(volume.size)} while it stays in use. It cannot shrink again."
        size = Field("size", "New size", format_quantity(volume.size + GiB), minimum=volume.size + 1)
        return form(f"Expand {volume.name}", effect, (size,))
    # The remaining kind is LIMIT.
    if volume.kind != BLOCK:
        raise FailedPrecondition("only block volumes have I/O limits")
    fields = (
        Field("iops", "Operations per second", str(volume.iops_limit)),
        Field("bandwidth", "Bytes per second, such as 100Mi", format_quantity(volume.bandwidth_limit)),
    )
    return form(f"Set the limits of {volume.name}", "Requests above a limit wait. Zero removes a limit.", fields)


def _suggest_name(volume: Volume, word: str, time: float) -> str:
    # With 38 characters, a word of up to 8, the time of 15 and two dashes, the name has at most the allowed 63.
    stem = re.sub("[^a-z0-9]+", "-", volume.name.rpartition("/")[2].lower())[:38].strip("-")
    return f"{stem}-{word}-{datetime.fromtimestamp(time, UTC):%Y%m%d-%H%M%S}".lstrip("-")


def _create_source_field(volume: Volume, state: ClusterState) -> Field:
    choices = {
        each.reference: f"{format_duration(state.time - each.time)} ago: {each.kind or 'snapshot'} {each.name}"
        + (" (of an earlier PVC with this name)" if each.is_inherited else "")
        for each in list_restore_points(state, volume)
        if each.state == "ready"
    }
    if not choices:
        raise FailedPrecondition(
            f"cannot restore {volume.name}: no snapshot or backup of it is known to be ready",
            todo="An administrator can restore backups that have no VolumeSnapshot with `kubectl curve restore`",
        )
    return Field("source", "Snapshot or backup", next(iter(choices)), choices=choices)
