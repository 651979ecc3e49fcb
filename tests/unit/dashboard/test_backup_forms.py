"""Test which backups the restore form offers, and which class a backup from the dashboard gets."""

import pytest

from curve_operator import inventory
from curve_operator.dashboard.actions import _find_backup_class
from curve_operator.dashboard.source import _reduce
from curve_storage.dashboard.actions import _create_claim_form
from curve_storage.dashboard.backend import ActionKind
from curve_storage.dashboard.view import _restrict_state
from curve_storage.diagnosis import kube
from curve_storage.errors import FailedPrecondition
from tests.support.kube_objects import decoded
from tests.support.protection import DAY, NOW, Tenants


@pytest.mark.parametrize("is_tenant", [False, True])
def test_restore_form_offers_no_damaged_backup(is_tenant: bool) -> None:
    tenants = Tenants()
    claim = tenants.add_claim(age=3.5 * DAY)
    # The class of the third is missing, and the fourth holds the volume of an earlier claim.
    for days, kind in ((1, kube.BACKUP), (2, kube.BACKUP), (3, ""), (4, kube.BACKUP)):
        tenants.add_snapshot(claim, days * DAY, kind=kind, uid=str(days))
        backup = tenants.add_backup(claim, days * DAY, name=f"snapshot-{days}", verified=NOW, damaged=True)
    backup.series = "earlier"
    tenants.add_snapshot(claim, 5 * DAY, kind=kube.BACKUP, name="intact")
    tenants.add_backup(tenants.add_claim("rival/data"), 5 * DAY, verified=NOW, damaged=True)
    state = _restrict_state(tenants.state, frozenset(["shop"])) if is_tenant else tenants.state
    source = _create_claim_form(ActionKind.RESTORE, claim, state).fields[0]
    assert (source.default, list(source.choices)) == ("intact", ["intact"])
    assert len(state.backups) == (4 if is_tenant else 5)


def test_restore_form_says_if_damage_is_unknown() -> None:
    tenants = Tenants()
    claim = tenants.add_protected("shop/data")
    assert "damaged" not in _create_claim_form(ActionKind.RESTORE, claim, tenants.state).effect
    tenants.state.unknown["backups"] = "timeout"
    assert "may include damaged ones" in _create_claim_form(ActionKind.RESTORE, claim, tenants.state).effect


def test_volume_snapshot_knows_the_name_of_its_backup() -> None:
    metadata = {"namespace": "shop", "name": "data", "uid": "1234", "creationTimestamp": "2026-01-01T00:00:00Z"}
    source = {"persistentVolumeClaimName": "data"}
    objects = [
        {"kind": "PersistentVolumeClaim", "metadata": {**metadata, "uid": "other"}, "spec": {}},
        {"kind": "VolumeSnapshot", "metadata": metadata, "spec": {"source": source}},
    ]
    snapshots = inventory.convert(decoded(objects), "storage").snapshots
    assert [each.backup_name for each in snapshots] == ["snapshot-1234"]
    assert inventory.convert([_reduce(each) for each in decoded(objects)], "storage").snapshots == snapshots


def test_backup_gets_only_a_class_that_retains_it() -> None:
    tenants = Tenants()
    claim = tenants.add_claim(driver="curve")
    common = {"kind": "VolumeSnapshotClass", "driver": "curve", "parameters": {"type": "backup"}}
    classes = [{**common, "metadata": {"name": each.lower()}, "deletionPolicy": each} for each in ("Delete", "Retain")]
    tenants.objects.snapshot_classes = inventory.convert(decoded(classes), "storage").snapshot_classes
    assert _find_backup_class(claim, tenants.objects) == "retain"
    tenants.objects.snapshot_classes.pop()
    with pytest.raises(FailedPrecondition, match="deletionPolicy: Retain"):
        _find_backup_class(claim, tenants.objects)
