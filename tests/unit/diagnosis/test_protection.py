"""Test the verdict on whether a claim is protected."""

import json

import pytest
import typer

from curve_storage.cli.diagnosis import show_protection
from curve_storage.cli.output import Format
from curve_storage.diagnosis import convert, kube, model
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.protection import Latest, Protection, assess_protection
from curve_storage.diagnosis.restore_points import list_restore_points
from curve_storage.errors import NotFound, Unavailable
from curve_storage.proto import replications_pb2, snapshots_pb2
from curve_storage.telemetry.claims import WAITING_FOR_SET
from tests.support.protection import DAY, HOUR, NIGHTLY, NOW, Tenants, troubled_cluster


def only(tenants: Tenants) -> Protection:
    (row,) = assess_protection(tenants.state)
    return row


def test_claims_are_listed_with_the_worst_first() -> None:
    rows = assess_protection(troubled_cluster())
    assert [(row.name, row.verdict, row.backup.note or row.replication.note) for row in rows] == [
        ("analytics/events", "unprotected", ""),
        ("shop/search-index", "unprotected", "in progress"),
        ("analytics/reports", "at risk", "outdated"),
        ("bank/ledger-0", "at risk", "lagging"),
        ("shop/orders-db-0", "at risk", "last attempt failed"),
        ("shop/orders-db-1", "at risk", "needs a new backup"),
        ("wiki/pages", "unknown", ""),
        ("shop/uploads", "protected", "the next is at 40%"),
        ("wiki/database", "protected", ""),
    ]


def test_snapshot_does_not_protect_and_has_the_age_of_its_data() -> None:
    tenants = Tenants()
    claim = tenants.add_claim()
    tenants.add_snapshot(claim, HOUR, created=NOW - 3 * HOUR)
    tenants.add_snapshot(claim, 60, ready=False, error=WAITING_FOR_SET)
    # Only the bucket can tell that a backup exists.
    tenants.add_snapshot(claim, 60, kind=kube.BACKUP)
    row = only(tenants)
    assert (row.verdict, row.snapshot, row.backup) == ("unprotected", Latest("ok", NOW - HOUR), Latest("none"))


def test_earlier_claim_or_volume_of_the_same_name_does_not_count() -> None:
    tenants = Tenants()
    claim = tenants.add_claim(age=HOUR)
    tenants.add_snapshot(claim, DAY)
    tenants.add_backup(claim, DAY).series = "of the earlier volume at this path"
    assert (only(tenants).verdict, only(tenants).snapshot) == ("unprotected", Latest("none"))
    assert [each.is_inherited for each in list_restore_points(tenants.state, claim)] == [True]


@pytest.mark.parametrize("is_backed_up", [False, True])
@pytest.mark.parametrize(
    "gap", ["backups", "standby_copies", "volumes", "claims", "schedules", "snapshots", "snapshot_classes", "stale"]
)
def test_missing_facts_give_no_verdict(gap: str, is_backed_up: bool) -> None:
    tenants = Tenants()
    claim = tenants.add_claim()
    if is_backed_up:
        tenants.add_backup(claim, HOUR)
    assert only(tenants).verdict == ("protected" if is_backed_up else "unprotected")
    (tenants.state if gap in ("backups", "standby_copies", "volumes") else tenants.objects).unknown[gap] = "timeout"
    (row,) = assess_protection(tenants.state, is_stale=gap == "stale")
    assert row.verdict == "unknown"
    affected = {"backups": [row.backup, row.verification, row.replication], "standby_copies": [row.replication]}
    affected |= {"snapshots": [row.snapshot], "stale": [row.snapshot, *affected["backups"]]}
    assert all(each.state == "unknown" for each in affected.get(gap, []))


def test_cluster_without_a_store_is_known_to_have_no_backups() -> None:
    tenants = Tenants()
    tenants.add_claim()
    tenants.state.unknown["backups"] = model.NO_BACKUP_STORE
    assert (only(tenants).verdict, only(tenants).reason) == ("unprotected", "the cluster has no backup target")


def test_claim_is_unknown_if_its_volume_is_not_listed_or_no_backup_is_readable() -> None:
    tenants = Tenants()
    claim = tenants.add_claim()
    tenants.add_backup(claim, NOW, name="", state="failed", error="the key is missing")
    assert (only(tenants).verdict, only(tenants).error) == ("unknown", "the key is missing")
    tenants.add_backup(claim, HOUR)
    assert only(tenants).verdict == "at risk"
    claim.backup_series = ""
    assert only(tenants).verdict == "unknown"


@pytest.mark.parametrize(
    ("age", "schedule", "note"),
    [
        (6 * DAY, None, ""),
        (8 * DAY, None, "outdated"),
        (20 * DAY, {"last_run": NOW - 20 * DAY, "next_run": NOW + 10 * DAY}, ""),
        (20 * DAY, {"last_run": NOW - 20 * DAY, "suspended": True}, "outdated"),
        (DAY, {"last_run": NOW - 60, "next_run": NOW + DAY}, ""),
        (2 * DAY, {"last_run": NOW - 2 * HOUR, "next_run": NOW + 22 * HOUR}, ""),
        (2 * DAY + 2 * HOUR, {"last_run": NOW - 2 * HOUR, "next_run": NOW + 22 * HOUR}, "outdated"),
        (300 * DAY, {"last_run": NOW - 600, "next_run": NOW + DAY}, "outdated"),
        (2.9 * HOUR, {"last_run": NOW - 3500, "next_run": NOW + 100}, ""),
        (3.1 * HOUR, {"last_run": NOW - 3500, "next_run": NOW + 100}, "outdated"),
        (6 * DAY, {"next_run": NOW + 29 * DAY}, ""),
        (8 * DAY, {"next_run": NOW + 29 * DAY}, "outdated"),
        (8 * DAY, {"last_run": NOW + 99 * DAY, "next_run": NOW + DAY}, "outdated"),
        (2 * DAY, {"last_run": NOW - 2 * DAY, "next_run": NOW - DAY}, "overdue"),
        (HOUR, {"last_run": NOW - HOUR, "next_run": NOW + DAY, "error": "quota"}, "schedule is failing"),
        (8 * DAY, {"kind": kube.SNAPSHOT, "last_run": NOW - 8 * DAY, "next_run": NOW + DAY}, "outdated"),
    ],
)
@pytest.mark.parametrize("following", ["", "pending", "running"])
def test_age_of_a_backup_is_judged_by_its_schedule_even_if_another_is_in_progress(
    age: float, schedule: dict[str, object] | None, note: str, following: str
) -> None:
    tenants = Tenants()
    schedules = [kube.Schedule(name="s", **{"kind": kube.BACKUP, **schedule})] if schedule else []
    tenants.add_backup(claim := tenants.add_claim(schedules=schedules), age)
    if following == "pending":
        tenants.add_snapshot(claim, 5, kind=kube.BACKUP, ready=False)
    if following == "running":
        tenants.add_backup(claim, 5, state="running")
    row = only(tenants)
    assert row.verdict == ("at risk" if note else "protected")
    assert row.backup.note == note or (following and not note)


def test_failure_counts_until_a_later_backup_has_succeeded() -> None:
    tenants = Tenants()
    claim = tenants.add_claim()
    tenants.add_snapshot(claim, 2 * HOUR, kind=kube.BACKUP, ready=False, error="the bucket is full")
    assert (only(tenants).verdict, only(tenants).error) == ("unprotected", "the bucket is full")
    tenants.add_backup(claim, DAY)
    assert only(tenants).verdict == "at risk"
    tenants.add_backup(claim, HOUR)
    assert only(tenants).verdict == "protected"


def test_damage_counts_until_a_backup_is_made_or_verified_after_its_discovery() -> None:
    tenants = Tenants()
    claim = tenants.add_claim()
    tenants.add_backup(claim, 2 * DAY, verified=NOW - HOUR, damaged=True)
    assert only(tenants).verdict == "unprotected" and only(tenants).verification.state == "warning"
    later = tenants.add_backup(claim, DAY)
    assert only(tenants).verdict == "at risk"
    later.verified = NOW - HOUR
    assert (only(tenants).verdict, only(tenants).verification) == ("protected", Latest("ok", NOW - HOUR))


def test_volume_is_replicated_only_once_a_point_contains_it() -> None:
    tenants = Tenants()
    old, new = tenants.add_claim("shop/old"), tenants.add_claim("shop/new")
    replication = replications_pb2.Replication(phase=replications_pb2.PHASE_SEEDING, interval_seconds=60, age_seconds=9)
    replication.last_point.taken_ms = int(NOW - 9) * 1000
    replication.volumes.add(volume_id=old.id, sn=4)
    replication.volumes.add(volume_id=new.id)
    tenants.state.standby_copies = convert.standby_copies(replication)
    found = [(row.name, row.verdict, row.replication.time) for row in assess_protection(tenants.state)]
    assert found == [("shop/new", "unprotected", None), ("shop/old", "protected", NOW - 9)]


def test_temporary_snapshots_and_those_of_deleted_volumes_are_not_restorable() -> None:
    assert convert.is_restorable(snapshots_pb2.Snapshot(labels={"csi.creator": "driver"}))
    for fields in ({"hidden": True}, {"volume_deleted": True}, {"labels": {"snapshotclone.task": "1"}}):
        assert not convert.is_restorable(snapshots_pb2.Snapshot(**fields))


def test_command_prints_unwrapped_lines_and_its_exit_status_tells_the_verdict(
    capsys: pytest.CaptureFixture[str],
) -> None:
    state = troubled_cluster()
    state.backups[0].error = "\x1b[2J" + "long " * 100

    def run(name: str = "", output: Format = Format.TABLE) -> None:
        show_protection(state, lambda each: name in ("", each), name, output)

    with pytest.raises(typer.Exit) as exited:
        run()
    lines = capsys.readouterr().out.splitlines()
    assert exited.value.exit_code == 8 and len(lines) == 10 and "\x1b" not in "".join(lines)
    assert lines[-1].split() == ["wiki/database", "protected", "5h", "3h", "none", "20m", "nightly,hourly"]
    run("wiki/database", Format.JSON)
    assert json.loads(capsys.readouterr().out)[0]["backup"] == {"state": "ok", "time": NOW - 5 * HOUR, "note": ""}
    with pytest.raises(typer.Exit) as exited:
        run("bank/ledger-0")
    assert exited.value.exit_code == 9
    with pytest.raises(Unavailable, match="its backups cannot be read"):
        run("wiki/pages")
    with pytest.raises(NotFound):
        run("wiki/missing")
    state.kubernetes.unknown["claims"] = "forbidden"
    capsys.readouterr()
    with pytest.raises(Unavailable, match="forbidden"):
        run("wiki/missing")
    assert not capsys.readouterr().out


def list_reported(tenants: Tenants) -> list[str]:
    return [
        name for each in derive_findings(tenants.state) if each.code == "claims_unprotected" for name in each.claims
    ]


@pytest.mark.parametrize("has_target", [True, False])
def test_claim_without_a_backup_is_reported_after_its_first_night(has_target: bool) -> None:
    tenants = Tenants()
    tenants.add_claim("shop/new", age=35 * HOUR)
    tenants.add_claim("shop/old", age=37 * HOUR)
    tenants.add_claim("shop/cache", opt_out="it is temporary")
    tenants.add_copy(tenants.add_claim("shop/replicated"), 35)
    if has_target:
        tenants.add_protected("shop/data")
    else:
        tenants.state.unknown["backups"] = model.NO_BACKUP_STORE
    assert list_reported(tenants) == ["shop/old"]


def test_claim_is_not_reported_while_its_backups_or_its_namespace_are_unknown() -> None:
    tenants = Tenants()
    tenants.add_claim()
    tenants.objects.unknown = {"namespaces": "forbidden"}
    assert not list_reported(tenants)
    tenants.objects.unknown = {}
    tenants.state.unknown["backups"] = "the bucket does not answer"
    assert not list_reported(tenants)


def test_opted_out_claim_is_no_problem_unless_its_tenant_schedules_backups() -> None:
    tenants = Tenants()
    tenants.add_backup(tenants.add_claim(opt_out="it is temporary"), 20 * DAY)
    assert (only(tenants).verdict, only(tenants).reason) == ("opted out", "it is temporary")
    show_protection(tenants.state, lambda _: True, "", Format.TABLE)
    tenants.objects.claims[0].schedules.append(NIGHTLY)
    assert only(tenants).verdict == "at risk"
