"""Tests for the ranking of causes, for missing facts, and for what tenants see."""

import re
from pathlib import Path
from typing import Any

import pytest

from curve_storage.diagnosis import kube
from curve_storage.diagnosis.assemble import without_mds
from curve_storage.diagnosis.catalog import entries, make_finding
from curve_storage.diagnosis.causes import flatten
from curve_storage.diagnosis.explain import explain
from curve_storage.diagnosis.findings import derive_findings, examine
from curve_storage.diagnosis.model import NO_BACKUP_STORE, Reason, ReplicaSet, Status, Volume
from curve_storage.diagnosis.report import Link
from curve_storage.diagnosis.rules.kubernetes import check_kubernetes
from curve_storage.errors import NotFound, Unavailable
from curve_storage.telemetry.claims import IN_USE_ON_NODE
from testkit.docs.documents import ROOT
from tests.unit.diagnosis.states import cluster

NOISY = {1: (10, 0.05), 2: (500, 0.05)}
STALLED = 'curve_volume_condition{condition="stalled",volume="1"} 1\ncurve_volume_oldest_request_seconds{volume="1"} 20'


def reason(code: str, disk: int = 1) -> Status:
    return Status(reasons=[Reason(code=code, message="mentions rival/secret", disk=disk)])


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, "healthy"),
        ({"io": NOISY}, "slow noisy_neighbor"),
        ({"io": {2: (5000, 0.002)}}, "healthy"),
        ({"io": {1: (10, 0.05), 3: (500, 0.05)}}, "healthy"),
        ({"io": {1: (500, 0.2), 2: (500, 0.2)}}, "slow high_latency"),
        ({"io": NOISY, "sync": {2: 0.2}}, "slow disk_slow noisy_neighbor"),
        ({"sync": {2: 0.2}}, "degraded disk_slow"),
        ({"sync": {5: 0.2}}, "healthy"),
        ({"sync": {2: 0.09}}, "healthy"),
        ({"io": {1: (4, 0.22)}, "sync": dict.fromkeys(range(7), 0.2)}, "slow disk_slow"),
        ({"status": reason("chunkserver_offline", 4)}, "healthy"),
        ({"status": reason("chunkserver_offline"), "io": NOISY}, "slow noisy_neighbor chunkserver_offline"),
        ({"status": reason("disk_error"), "io": {1: (10, 0.2)}}, "slow disk_error high_latency"),
        ({"status": reason("disk_full")}, "degraded disk_full"),
        ({"status": reason("disk_full"), "extra": STALLED}, "stuck disk_full volume_stalled"),
        ({"extra": STALLED}, "stuck network_partition volume_stalled"),
        ({"extra": STALLED, "unknown": {"replica_sets": "timeout"}}, "stuck volume_stalled"),
        ({"extra": 'curve_volume_condition{condition="fenced",volume="1"} 1'}, "stuck volume_fenced"),
        ({"extra": 'curve_volume_condition{condition="broken",volume="1"} 1'}, "stuck volume_broken"),
        ({"unknown": {"replica_sets": "timeout"}}, "unknown"),
    ],
)
def test_verdict_and_order_of_causes(facts: dict[str, Any], expected: str) -> None:
    found = explain(cluster(10, **facts), "shop/data", cluster(0, **facts))
    assert [found.verdict, *(cause.code for cause in flatten(found.causes))] == expected.split()
    assert sum(found.layers.values()) == pytest.approx(found.load.latency)


def test_new_stall_is_a_finding_only_if_it_is_long() -> None:
    assert "volume_stalled" in [each.code for each in derive_findings(cluster(10, extra=STALLED), cluster(0))]
    assert derive_findings(cluster(10, extra=STALLED.splitlines()[0]), cluster(0)) == []


def test_tenant_learns_the_causes_but_not_the_names_of_neighbors() -> None:
    before, state = (cluster(time, io=NOISY, status=reason("disk_full")) for time in (0, 10))
    assert "rival/secret runs 500 IOPS" in explain(state, "shop/data", before).causes[0].evidence
    found = explain(state, "shop/data", before, namespaces={"shop"})
    findings = derive_findings(state, before, namespaces={"shop"})
    assert found.causes[0].code == "noisy_neighbor"
    assert [(each.code, each.claims) for each in findings] == [("disk_full", ["shop/data"])]
    assert not re.search("rival|secret", repr((found, findings)))
    assert derive_findings(state, before, namespaces={"far"}) == derive_findings(state, before, namespaces=()) == []
    for name in ("rival/secret", "/secret"):
        with pytest.raises(NotFound):
            explain(state, name, namespaces={"shop"})


def test_tenant_learns_that_its_snapshots_block_its_writes() -> None:
    blocked = Reason(code="snapshots_block_writes", message="mentions /secret", volumes=(1, 2))
    before, state = (cluster(time, extra=STALLED, status=Status(reasons=[blocked])) for time in (0, 10))
    found = explain(state, "shop/data", before, namespaces={"shop"})
    (cause,) = found.causes
    assert (found.verdict, cause.code, cause.effects[0].code) == ("stuck", blocked.code, "volume_stalled")
    assert not re.search("rival|secret", repr(found))


def test_kubernetes_overrides_the_outdated_labels_of_a_volume() -> None:
    claims = [kube.Claim(namespace="new", name="owner", phase="Bound", path="/a")]
    state = cluster(kubernetes=kube.Kubernetes(claims=claims))
    assert [volume.name for volume in state.volumes] == ["/c", "/secret", "new/owner"]


@pytest.mark.parametrize(
    ("unknown", "code"), [({}, "class_missing"), ({"classes": "forbidden"}, "claim_pending")], ids=["read", "unread"]
)
def test_only_a_list_that_was_read_proves_that_something_is_missing(unknown: dict[str, str], code: str) -> None:
    claims = [kube.Claim(namespace="shop", name="new", storage_class="fast")]
    state = cluster(kubernetes=kube.Kubernetes(claims=claims, unknown=unknown))
    assert [cause.code for cause in explain(state, "shop/new").causes] == [code]
    assert ("incomplete" in [each.code for each in derive_findings(state)]) == bool(unknown)


def test_volume_is_not_reported_as_missing_without_an_mds() -> None:
    with pytest.raises(Unavailable, match="refused"):
        explain(without_mds(0, "refused"), "/a")


def test_reason_of_a_newer_mds_keeps_its_severity() -> None:
    (found,) = derive_findings(cluster(status=Status(reasons=[Reason(code="new", message="text", critical=True)])))
    assert (found.severity, found.evidence) == ("critical", "text")


@pytest.mark.parametrize(
    ("name", "days", "codes"),
    [("own", 1, []), ("own", 2, ["backup_stale", "certificate_expiring"]), ("other", 2, ["backup_stale"])],
)
def test_old_backup_and_expiring_certificate(name: str, days: int, codes: list[str]) -> None:
    ready = kube.Condition(kind="CurveCluster", namespace="own", name="c", type="Ready", status="True")
    extra = "curve_metadata_backup_last_success_timestamp_seconds 0\n"
    extra += f'curve_certificate_expiry_timestamp_seconds{{curve_cluster="{name}/c",role="ca"}} {15 * 86400}'
    state = cluster(days * 86400, extra=extra, kubernetes=kube.Kubernetes(conditions=[ready]))
    assert [each.code for each in derive_findings(state)] == codes


def test_missing_backup_target_is_advice_and_not_a_problem() -> None:
    names = {"kind": "CurveCluster", "namespace": "own", "name": "c"}
    condition = kube.Condition(**names, type="BackedUp", status="False", reason="NoBackupTarget")
    state = cluster(0, kubernetes=kube.Kubernetes(conditions=[condition]), unknown={"backups": NO_BACKUP_STORE})
    assert not derive_findings(state)
    assert [(each.code, each.severity) for each in examine([state])] == [("no_backup_target", "info")]


def test_every_metric_that_the_package_names_exists() -> None:
    source = "".join(path.read_text() for path in (ROOT / "storage_daemon/curve_storage/diagnosis").rglob("*.py"))
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    names = re.findall(r'"(curve_\w+?)(?:_count|_sum)?"', source)
    assert names and [name for name in names if name not in reference] == []


@pytest.mark.parametrize(("used", "codes"), [(0.84, []), (0.86, ["file_store_full"])])
def test_full_store_is_reported_at_the_threshold_of_its_alert(used: float, codes: list[str]) -> None:
    state = cluster(extra=f'curve_fs_store_used_ratio{{filesystem="shared"}} {used}')
    assert [each.code for each in derive_findings(state)] == codes


def test_shared_claim_has_its_used_allocated_and_held_bytes() -> None:
    labels = 'filesystem="shared",directory="pv",namespace="shop",persistentvolumeclaim="files",persistentvolume="pv"'
    lines = [f"curve_fs_claim_{kind}_bytes{{{labels}}} {n}" for n, kind in enumerate(("used", "allocated", "held"), 1)]
    state = cluster(extra="\n".join(['curve_fs_inflight_requests{filesystem="shared"} 0', *lines]))
    assert [(each.used, each.allocated, each.held) for each in state.volumes if each.claim == "files"] == [(1, 2, 3)]


def test_finding_has_only_the_text_of_the_links_in_its_remedy() -> None:
    assert "[replace it](" in entries()["disk_slow"].remedy
    assert make_finding("disk_slow", "", "").remedy.endswith("If it stays slow, replace it.")


def test_instant_restore_shows_its_progress_and_explains_a_stall() -> None:
    state = cluster(extra=STALLED)
    (volume,) = (each for each in state.volumes if each.name == "shop/data")
    volume.restored_percent = 40
    volume.restore_problem = "the bucket does not answer"
    causes = explain(state, "shop/data").causes
    assert [each.code for each in flatten(causes)] == ["restore_waiting", "volume_stalled"]
    volume.restore_problem = ""
    assert any("40% restored" in link.detail for link in explain(state, "shop/data").chain)


def test_every_runbook_exists() -> None:
    for code in entries():
        page, _, anchor = make_finding(code, "", "").runbook.partition("#")
        headings = re.findall(r"(?m)^#+ (.*)", Path(ROOT, "docs", page).read_text())
        assert anchor in ["", *(re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in headings)], code


@pytest.mark.parametrize("unit", ["bytes", "inodes"])
def test_full_block_claim_is_a_finding(unit: str) -> None:
    text = f'curve_volume_used_{unit}{{volume="1"}} 1000\ncurve_volume_available_{unit}{{volume="1"}} '
    full = explain(cluster(extra=text + "2"), "shop/data")
    assert (full.verdict, [each.code for each in full.causes]) == ("stuck", ["quota_exceeded"])
    assert explain(cluster(extra=text + "200"), "shop/data").verdict == "healthy"


def test_explanation_shows_the_space_of_a_block_claim() -> None:
    volume = Volume(id=1, path="/a", allocated=2048, held=3072)
    chain = explain(cluster(extra='curve_volume_used_bytes{volume="1"} 1024', volumes=[volume]), "/a").chain
    assert Link("space", "ok", "1 KiB used, 2 KiB allocated, 3 KiB held by snapshots") in chain


def test_link_of_a_claim_that_lacks_a_replica_is_not_ok() -> None:
    state = cluster(replica_sets=[ReplicaSet(pool=1, disks=(1, 2, 3), healthy=(1, 2))])
    assert Link("replicas", "degraded", "2 of 3 are healthy") in explain(state, "shop/data").chain


def test_unfinished_replacement_of_credentials_is_reported_with_what_it_waits_for() -> None:
    names = {"kind": "CurveCluster", "namespace": "own", "name": "c"}
    condition = kube.Condition(**names, type="CredentialsReplaced", status="False", message="waiting for c-mds")
    (finding,) = derive_findings(cluster(0, kubernetes=kube.Kubernetes(conditions=[condition])))
    assert finding.evidence.endswith("CredentialsReplaced=False: waiting for c-mds")


def shared_claim_codes(event: kube.Event, *, time: float, nodes: tuple[str, ...] = ("n1", "n2")) -> list[str]:
    """Return the findings for a shared PVC with one pod on each of `nodes`, of which that on n2 has not started."""
    claim = kube.Claim(namespace="shop", name="files", phase="Bound", persistent_volume="pv")
    pods = [
        kube.Pod(
            namespace="shop", name=node, node=node, claims=["files"], phase="Pending" if node == "n2" else "Running"
        )
        for node in nodes
    ]
    state = cluster(time, kubernetes=kube.Kubernetes(claims=[claim], pods=pods, events=[event]))
    assert state.kubernetes is not None
    return [each.code for each in check_kubernetes(state, state.kubernetes)]


@pytest.mark.parametrize(
    ("holder", "code"), [("n1. Wait", "attached_elsewhere"), ("n2, by an earlier mount", "mount_failed")]
)
def test_shared_pvc_that_another_node_has_is_reported_like_a_block_volume(holder: str, code: str) -> None:
    message = f'MountVolume.SetUp failed for volume "pv": {IN_USE_ON_NODE} {holder}'
    event = kube.Event(kind="Pod", namespace="shop", name="n2", reason="FailedMount", message=message)
    assert shared_claim_codes(event, time=60) == [code]


def test_refused_database_is_reported_while_its_event_is_recent_and_its_pods_are_on_two_nodes() -> None:
    event = kube.Event(
        kind="PersistentVolumeClaim", namespace="shop", name="files", reason="CurveDatabaseInUse", message="app.db-shm"
    )
    assert shared_claim_codes(event, time=700) == ["database_in_use"]
    assert not shared_claim_codes(event, time=700, nodes=("n2",))
    assert not shared_claim_codes(event, time=1000)


def test_mount_by_a_driver_that_the_kubelet_has_not_registered_names_the_node_plugin() -> None:
    message = (
        'MountVolume.MountDevice failed for volume "pv" : driver name fs.csi.curve.io not found in the list of '
        "registered CSI drivers"
    )
    event = kube.Event(kind="Pod", namespace="shop", name="n2", reason="FailedMount", message=message)
    assert shared_claim_codes(event, time=60) == ["node_plugin_down"]


def test_attachment_by_a_driver_that_the_kubelet_has_not_registered_names_the_node_plugin() -> None:
    error = "CSINode n1 does not contain driver block.csi.curve.io"
    objects = kube.Kubernetes(
        claims=[kube.Claim(namespace="shop", name="data", phase="Bound", persistent_volume="pv")],
        pods=[kube.Pod(namespace="shop", name="db", node="n1", claims=["data"])],
        attachments=[kube.Attachment(persistent_volume="pv", node="n1", error=error)],
    )
    (finding,) = check_kubernetes(cluster(kubernetes=objects), objects)
    assert finding.code == "node_plugin_down"
    assert "kubelet directory" in finding.remedy
