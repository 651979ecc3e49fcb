"""Test which schedules the inventory gives to a claim."""

from typing import Any

import msgspec
import pytest

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import LabelSelector
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator import names
from curve_operator.schedule_coverage import Candidate, OptOuts, assign_schedules
from curve_storage.diagnosis.kube import BACKUP, SNAPSHOT, Claim, Schedule

LABELS = {"a": {"tier": "gold", "app": "db"}, "b": {"tier": "silver"}, "c": {}}


def assign(*candidates: Candidate) -> dict[str, list[str]]:
    claims = [(Claim(namespace="shop", name=name, driver="block"), labels) for name, labels in LABELS.items()]
    assign_schedules(claims, candidates)
    return {claim.name: [each.name for each in claim.schedules] for claim, _ in claims if claim.schedules}


def candidate(schedule: Schedule, selector: dict[str, Any], drivers: list[str]) -> Candidate:
    return Candidate(schedule, msgspec.convert(selector, LabelSelector), drivers)


def requiring(operator: str, *values: str) -> dict[str, Any]:
    return {"matchExpressions": [{"key": "tier", "operator": operator, "values": list(values)}]}


@pytest.mark.parametrize(
    ("selector", "selected"),
    [
        ({}, "abc"),
        ({"matchLabels": {"tier": "gold", "app": "db"}}, "a"),
        ({"matchLabels": {"tier": "silver", "app": "db"}}, ""),
        (requiring("In", "gold", "silver", "gold"), "ab"),
        (requiring("NotIn", "gold"), "bc"),
        (requiring("Exists"), "ab"),
        (requiring("DoesNotExist"), "c"),
        ({"matchLabels": {"app": "db"}, **requiring("NotIn", "gold")}, ""),
    ],
)
def test_selector_has_the_meaning_that_kubernetes_gives_it(selector: dict[str, Any], selected: str) -> None:
    assert "".join(assign(candidate(Schedule(name="s"), selector, ["block", "block"]))) == selected


def test_claim_gets_the_best_schedule_of_each_kind_that_covers_its_driver() -> None:
    assert assign(
        candidate(Schedule(name="suspended", kind=BACKUP, suspended=True), {}, ["block"]),
        candidate(Schedule(name="failing", kind=BACKUP, error="quota"), requiring("Exists"), ["block"]),
        candidate(Schedule(name="working", kind=BACKUP), requiring("In", "gold"), ["block"]),
        candidate(Schedule(name="other-driver", kind=BACKUP), {}, ["fs"]),
        candidate(Schedule(name="hourly", kind=SNAPSHOT), requiring("In", "gold"), ["fs", "block"]),
    ) == {"a": ["hourly", "working"], "b": ["failing"], "c": ["suspended"]}


def test_default_schedule_gets_only_the_claims_without_another_active_one() -> None:
    assert assign(
        Candidate(Schedule(name="default", kind=BACKUP), LabelSelector(), ["block"], is_default=True),
        candidate(Schedule(name="failing", kind=BACKUP, error="quota"), requiring("In", "gold"), ["block"]),
        candidate(Schedule(name="suspended", kind=BACKUP, suspended=True), requiring("In", "silver"), ["block"]),
    ) == {"a": ["failing"], "b": ["default"], "c": ["default"]}


@pytest.mark.parametrize(
    ("metadata", "needs_backups"),
    [
        ({}, True),
        ({"labels": {names.LABEL_BACKUP: "true"}}, True),
        ({"labels": {names.LABEL_BACKUP: "false"}}, False),
        ({"labels": {names.MIGRATION_KEY: "1"}}, False),
        ({"ownerReferences": [{"kind": "StatefulSet"}]}, True),
        ({"ownerReferences": [{"kind": "Pod"}]}, False),
    ],
)
def test_only_labelled_and_temporary_claims_need_no_backups(metadata: dict[str, Any], needs_backups: bool) -> None:
    reason = OptOuts().explain(from_manifest(PersistentVolumeClaim, {"metadata": metadata}))
    assert bool(reason) != needs_backups
