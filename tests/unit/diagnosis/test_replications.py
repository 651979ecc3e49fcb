"""Tests for the findings about the replications to a standby site."""

import pytest

from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.kube import Claim, Event, Kubernetes, StorageClass
from curve_storage.telemetry.claims import NOT_PRIMARY
from tests.unit.diagnosis.states import cluster, replication_metrics


@pytest.mark.parametrize(
    ("phase", "age", "codes"),
    [
        ("Replicating", 299, []),
        ("Seeding", 301, ["replication_lagging"]),
        ("Superseded", 9, ["replication_superseded"]),
    ],
)
def test_old_point_and_second_primary_are_reported(phase: str, age: int, codes: list[str]) -> None:
    assert [each.code for each in derive_findings(cluster(extra=replication_metrics(phase, age)), None)] == codes


def test_claim_that_waits_at_a_standby_is_no_problem() -> None:
    subject = {"namespace": "shop", "name": "log"}
    objects = Kubernetes(
        claims=[Claim(**subject, storage_class="block", size=1000)],
        classes=[StorageClass(name="block", provisioner="")],
        events=[
            Event(**subject, kind="PersistentVolumeClaim", reason="ProvisioningFailed", message=NOT_PRIMARY, time=0)
        ],
    )
    found = derive_findings(cluster(kubernetes=objects), None)
    assert [(each.code, each.severity) for each in found] == [("waiting_for_promotion", "info")]
