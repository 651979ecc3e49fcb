"""Test which data the PVCs of a replication get, and when a site may change its role."""

import json
from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from curve_csi.replication import claims, controller, provisioning, requests, resources
from curve_csi.replication.assessment import assess_claims
from curve_csi.replication.claims import Observed, VolumeCopy, check_volume_mode
from curve_csi.replication.description import decode_shared, encode_shared
from curve_kube import claim_record
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.storage import CsiSource, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kube.replication import AWAITS_DATA, ClaimStatus, Drill, Request, SharedSource, SiteStatus
from curve_storage.errors import Corruption, FailedPrecondition, InvalidArgument
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.requests import check_request
from curve_storage.telemetry import metrics

SPEC = {"initialRole": "Standby", "claims": {"namespace": "shop"}}
CLASSES = {
    "block": StorageClass(provisioner="block"),
    "fs": StorageClass(provisioner="fs"),
    "foreign": StorageClass(provisioner="other"),
    "local": StorageClass(provisioner="block", parameters={"pool": "nvme"}),
    "encrypted": StorageClass(provisioner="block", parameters={"encrypted": "true"}),
}
REPLICA = VolumeCopy("1.here.default.1", '{"spec":{"volumeMode":"Filesystem"}}')
BLOCK = ClaimStatus(name="data", volume=REPLICA.csi_id)
THEIRS = ClaimStatus(name="data", shared=SharedSource(cluster="there", path="shared/a"))
OURS = ClaimStatus(name="data", shared=SharedSource(cluster="here", path="shared/b"))
OUR_DIRECTORY = "1.here/shared/b"
OTHER_VOLUME = "1.here.default.2"


def pvc(*, bound: bool = False, mark: str = "", namespace: str = "shop", **spec: Any) -> PersistentVolumeClaim:
    defaults = {"storageClassName": "block", "volumeMode": "Filesystem", "accessModes": ["ReadWriteOnce"]}
    metadata = {"name": "data", "namespace": namespace, "uid": "uid", "labels": {"app": "db"}}
    manifest = {
        "metadata": metadata | {"annotations": {AWAITS_DATA: mark}},
        "spec": defaults
        | {"resources": {"requests": {"storage": "1Gi"}}, "volumeName": "pvc-uid" if bound else ""}
        | spec,
        "status": {"phase": "Bound" if bound else "Pending"},
    }
    return from_manifest(PersistentVolumeClaim, manifest)


def changed(entry: ClaimStatus, **fields: Any) -> ClaimStatus:
    return entry.model_copy(update=fields)


def resource(**status: Any) -> CurveReplication:
    return CurveReplication(ObjectMeta(name="shop"), spec=SPEC, status=SiteStatus(**status).model_dump(by_alias=True))


def with_metadata(item: Any, **fields: Any) -> Any:
    return structs.replace(item, metadata=structs.replace(item.metadata, **fields))


def assess(
    role: str,
    data: VolumeCopy | ClaimStatus | None,
    claim: Any = None,
    handle: str = "",
    last: ClaimStatus | None = None,
    *,
    is_new: bool = False,
) -> Any:
    """Return the entry of the PVC `data`, which is bound if it has a `handle`, or None. A new resource has no role."""
    claim = claim or (handle and pvc(bound=True))
    observed = Observed(
        "here",
        {"block": "block", "fs": "fs"},
        claims={"data": claim} if claim else {},
        csi_volumes={"data": CsiSource("fs" if "/" in handle else "block", handle)} if handle else {},
        copies={"data": data} if isinstance(data, VolumeCopy) else {},
        shared={"data": data} if isinstance(data, ClaimStatus) else {},
        classes=CLASSES,
        local_pools={"nvme"},
    )
    before = SiteStatus(role="" if is_new else role, claims=[last] if last else [])
    return next(iter(assess_claims(resource().settings, observed, before, is_primary=role == "Primary")), None)


@pytest.mark.parametrize("role", ["Standby", "Primary"])
@pytest.mark.parametrize("handle", ["", REPLICA.csi_id], ids=["unbound", "bound"])
def test_claim_whose_volume_lacks_its_key_says_so(role: str, handle: str) -> None:
    assert assess(role, REPLICA, handle=handle).message == ""
    assert assess(role, replace(REPLICA, key_problem="no key"), handle=handle).message == "no key"


@pytest.mark.parametrize(
    "status",
    [
        {},
        {"role": "Standby", "claims": [ClaimStatus(name="data", state="Missing")]},
        {"role": "Primary", "phase": "Superseded"},
        {"role": "Primary", "request": Request(id="1", action="Demote")},
        {"role": "Primary", "claims": [THEIRS]},
        {"role": "Primary", "claims": [changed(BLOCK, state="Conflict")]},
    ],
)
def test_claim_whose_data_is_not_usable_gets_no_volume_unless_a_person_exempts_it(status: dict[str, Any]) -> None:
    with pytest.raises(FailedPrecondition):
        provisioning.choose_source([resource(**status)], pvc())
    assert provisioning.choose_source([resource(**status)], pvc(mark="false")) is None
    assert provisioning.choose_source([resource(**status)], pvc(namespace="other")) is None


@pytest.mark.parametrize("found", [[], [resource(role="Primary")]])
def test_claim_that_has_waited_never_gets_an_empty_volume_but_its_copy_does(found: list[Any]) -> None:
    with pytest.raises(FailedPrecondition, match="has waited"):
        provisioning.choose_source(found, pvc(mark="uid"))
    assert provisioning.choose_source(found, pvc(mark="uid-of-the-original")) is None


def test_reserved_data_goes_to_the_claim_of_a_promoted_site_or_of_a_drill() -> None:
    assert provisioning.choose_source([resource(role="Primary", claims=[BLOCK])], pvc(mark="uid")) == (BLOCK, False)
    clone = changed(BLOCK, volume=OTHER_VOLUME)
    standby = resource(
        role="Standby", claims=[BLOCK], drills=[Drill(namespace="test", uid="", time="", claims=[clone])]
    )
    assert provisioning.choose_source([standby], pvc(namespace="test")) == (clone, True)
    assert [provisioning.find_standby_of([standby], each.volume) for each in (BLOCK, clone)] == ["shop", ""]
    assert not provisioning.find_standby_of([resource(role="Primary", claims=[BLOCK])], BLOCK.volume)


@pytest.mark.parametrize(
    ("key", "operator", "values", "expected"),
    [
        ("app", "In", ["db"], True),
        ("app", "In", ["web"], False),
        ("app", "NotIn", ["db"], False),
        ("tier", "NotIn", ["db"], True),
        ("tier", "Exists", [], False),
        ("tier", "DoesNotExist", [], True),
    ],
)
def test_selector_follows_the_rules_of_kubernetes(key: str, operator: str, values: list[str], expected: bool) -> None:
    selector = {"matchExpressions": [{"key": key, "operator": operator, "values": values}]}
    spec = CurveReplication(spec={"claims": {"namespace": "shop", "selector": selector}}).settings
    assert claims.is_selected(spec, pvc()) == expected


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        ({"storageClassName": "local"}, "needs a class of a replicated pool"),
        ({"storageClassName": "foreign"}, "no StorageClass 'foreign'"),
        ({"storageClassName": "fs"}, "for block volumes"),
        ({"storageClassName": "encrypted"}, "requires encryption"),
        ({"volumeMode": "Block"}, "volumeMode"),
        ({"volumeName": "mine"}, "existing PersistentVolume"),
        ({"dataSourceRef": {"apiGroup": "volsync.backube", "kind": "ReplicationDestination"}}, "populator"),
    ],
)
def test_pending_claim_that_cannot_use_its_replica_is_a_conflict(spec: dict[str, str], text: str) -> None:
    entry = assess("Standby", REPLICA, pvc(**spec))
    assert entry.state == "Conflict" and text in entry.message


def test_former_primary_may_keep_its_local_volume() -> None:
    assert assess("Standby", replace(REPLICA, pool="nvme@n1"), pvc(storageClassName="local")).state == "Reserved"


@pytest.mark.parametrize(("data", "handle"), [(REPLICA, OTHER_VOLUME), (THEIRS, OUR_DIRECTORY), (None, OTHER_VOLUME)])
def test_claim_with_other_data_is_a_conflict_even_after_a_promotion_that_ignored_it(data: Any, handle: str) -> None:
    entry = assess("Standby", data, handle=handle)
    assert entry.state == "Conflict"
    assert assess("Primary", data, handle=handle, last=entry) == entry


def test_data_leaves_the_replication_only_if_its_claim_is_deleted_at_the_primary() -> None:
    def with_volume(phase: str) -> VolumeCopy:
        return replace(REPLICA, persistent_volume=from_manifest(PersistentVolume, {"status": {"phase": phase}}))

    assert assess("Primary", with_volume("Released")) is None
    assert assess("Primary", OURS, last=changed(OURS, state="Bound")) is None
    assert assess("Standby", with_volume("Released")).state == "Releasing"
    assert assess("Standby", OURS, last=changed(OURS, state="Bound")).state == "Reserved"
    for data, last in ((REPLICA, BLOCK), (with_volume("Pending"), BLOCK), (THEIRS, None), (OURS, OURS)):
        assert assess("Primary", data, last=last).state == "Reserved"


def test_restored_claim_becomes_the_source_and_remembers_its_backup() -> None:
    entry = assess("Primary", THEIRS, handle=OUR_DIRECTORY, last=changed(THEIRS, backup="old"))
    (sent,) = decode_shared(encode_shared([entry], {"data": "new"}, "here"), SiteStatus()).values()
    assert sent.shared == SharedSource(cluster="here", path="shared/b", origin="old", final="new")
    # After an abandoned move, the files change again.
    assert assess("Primary", sent, handle=OUR_DIRECTORY, last=entry).shared == entry.shared


def test_missing_or_invalid_description_does_not_mean_that_there_are_no_shared_claims() -> None:
    assert decode_shared("", SiteStatus(claims=[THEIRS])) == {"data": THEIRS}
    with pytest.raises(Corruption):
        decode_shared('[{"name": "../secrets"}]', SiteStatus())


def test_other_site_controls_only_the_portable_fields_of_a_created_claim() -> None:
    sent = json.loads(assess("Primary", None, handle=OTHER_VOLUME).manifest)
    sent["spec"]["volumeName"] = sent["metadata"]["name"] = sent["metadata"]["namespace"] = "victim"
    built = claim_record.build_claim(claim_record.parse(json.dumps(sent)), "shop", "data")
    assert "victim" not in json.dumps(built) and built["spec"]["resources"] == {"requests": {"storage": "1Gi"}}
    with pytest.raises(ValueError, match="missing required field"):
        claim_record.parse("{}")


def site(role: Any, peer: Any, phase: Any = pb.PHASE_REPLICATING) -> pb.Replication:
    return pb.Replication(
        role=role, desired_role=role, peer_role=peer, phase=phase, last_point={"taken_ms": 1}, volumes=[{"key": "data"}]
    )


PRIMARY = site(pb.ROLE_PRIMARY, pb.ROLE_STANDBY)
STANDBY = site(pb.ROLE_STANDBY, pb.ROLE_PRIMARY)
SUCCESSOR = site(pb.ROLE_STANDBY, pb.ROLE_STANDBY)
SUPERSEDED = site(pb.ROLE_PRIMARY, pb.ROLE_PRIMARY, pb.PHASE_SUPERSEDED)
FINAL = ClaimStatus(name="data", shared=SharedSource(cluster="there", path="shared/a", final="last"), backup="last")
POD = {"data": "db-0"}


@pytest.mark.parametrize(
    ("command", "replication", "entry", "pods", "expected"),
    [
        ("Promote", STANDBY, BLOCK, {}, "wait"),
        ("Promote", SUCCESSOR, FINAL, {}, "act"),
        ("Promote", SUCCESSOR, changed(THEIRS, backup="nightly"), {}, "wait"),
        ("Promote", SUPERSEDED, BLOCK, {}, "fail"),
        ("Promote force", STANDBY, THEIRS, {}, "act"),
        ("Promote force", pb.Replication(role=pb.ROLE_STANDBY), BLOCK, {}, "wait"),
        ("Promote force", STANDBY, changed(BLOCK, state="Conflict", message="why"), {}, "fail"),
        ("Promote force", STANDBY, changed(BLOCK, state="Releasing", message="why"), {}, "wait"),
        ("Demote", PRIMARY, BLOCK, {}, "act"),
        ("Demote", PRIMARY, BLOCK, POD, "wait"),
        ("Demote", PRIMARY, changed(BLOCK, state="Unsupported", bound_to="pv", message="why"), {}, "fail"),
        ("Demote", site(pb.ROLE_PRIMARY, pb.ROLE_PRIMARY), BLOCK, {}, "wait"),
        ("Demote", SUPERSEDED, BLOCK, {}, "fail"),
        ("Demote force", PRIMARY, BLOCK, {}, "wait"),
        ("Demote force", site(pb.ROLE_PRIMARY, pb.ROLE_PRIMARY), BLOCK, POD, "wait"),
        ("Demote force", site(pb.ROLE_PRIMARY, pb.ROLE_PRIMARY), BLOCK, {}, "act"),
        ("Demote force", SUPERSEDED, BLOCK, POD, "act"),
        ("Demote force", SUPERSEDED, OURS, POD, "wait"),
        ("Drill", PRIMARY, BLOCK, {}, "fail"),
        ("Drill", STANDBY, BLOCK, {}, "act"),
    ],
)
def test_request_acts_only_if_it_is_safe_and_does_not_wait_for_long(
    command: str, replication: pb.Replication, entry: ClaimStatus, pods: dict[str, str], expected: str
) -> None:
    request = Request(id="1", action=command.split()[0], force="force" in command, state="Preparing")
    steps = [requests.decide(request, replication, [entry], pods, now)[0] for now in (0, requests.WAIT_SECONDS + 1)]
    assert steps == [expected, expected.replace("wait", "fail")]


@pytest.mark.parametrize(("action", "expected"), [("Promote", "finish"), ("Demote", "wait")])
def test_only_a_promotion_finishes_while_the_bucket_is_down(action: Any, expected: str) -> None:
    failing = site(requests.ROLES[action], pb.ROLE_STANDBY, pb.PHASE_FAILING)
    assert requests.decide(Request(id="1", action=action, state="Applied"), failing, [], {}, 0)[0] == expected


def test_demotion_fails_if_a_pod_uses_a_shared_claim_after_its_backup() -> None:
    request = Request(id="1", action="Demote", state="Applied", backups={"data": "last"})
    assert [requests.decide(request, STANDBY, [OURS], pods, 0)[0] for pods in ({}, POD)] == ["finish", "fail"]


@pytest.mark.parametrize(
    ("replication", "entry", "text"),
    [
        (pb.Replication(role=PRIMARY.role, desired_role=PRIMARY.role, peer_role=STANDBY.role), BLOCK, "first copy"),
        (PRIMARY, OURS, "no block PVC"),
        (site(pb.ROLE_PRIMARY, pb.ROLE_STANDBY, pb.PHASE_FAILING), BLOCK, "is failing"),
        (PRIMARY, changed(BLOCK, state="Conflict", bound_to="pv", message="other data"), "other data"),
    ],
)
def test_planned_move_does_not_begin_if_the_other_site_cannot_get_the_data(
    replication: pb.Replication, entry: ClaimStatus, text: str
) -> None:
    request = Request(id="1", action="Demote", state="Preparing")
    step, reason = requests.decide(request, replication, [entry], {}, requests.WAIT_SECONDS + 1)
    assert step == "fail" and text in reason


@pytest.mark.parametrize(("data", "handle"), [(REPLICA, REPLICA.csi_id), (OURS, OUR_DIRECTORY)])
def test_claim_that_lacks_the_selected_labels_stays_replicated_until_a_person_exempts_it(
    data: Any, handle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SPEC, "claims", {"namespace": "shop", "selector": {"matchLabels": {"replicate": "yes"}}})
    entry = assess("Primary", data, handle=handle)
    assert entry and entry.state == "Bound" and "selector" in entry.message
    assert assess("Primary", data, pvc(bound=True, mark="false"), handle, last=entry) is None


def test_spare_persistent_volume_does_not_replace_the_replica_after_a_promotion() -> None:
    entry = assess("Primary", REPLICA, handle=OTHER_VOLUME, last=BLOCK)
    assert (entry.state, entry.volume) == ("Conflict", REPLICA.csi_id)
    assert assess("Primary", REPLICA, pvc(bound=True, mark="false"), OTHER_VOLUME, last=entry).volume == OTHER_VOLUME
    replaced = changed(BLOCK, state="Bound", bound_to="old")
    assert assess("Primary", REPLICA, handle=OTHER_VOLUME, last=replaced).volume == OTHER_VOLUME


def test_spare_persistent_volume_does_not_replace_the_backup_of_a_shared_claim() -> None:
    claim = pvc(bound=True, volumeName="spare")
    entry = assess("Primary", THEIRS, claim, OUR_DIRECTORY, last=changed(THEIRS, backup="old"))
    assert (entry.state, entry.shared) == ("Conflict", THEIRS.shared)
    assert assess("Primary", OURS, claim, OUR_DIRECTORY, last=OURS).state == "Bound"


@pytest.mark.parametrize(("data", "handle"), [(REPLICA, OTHER_VOLUME), (THEIRS, OUR_DIRECTORY), (None, OTHER_VOLUME)])
def test_claim_that_is_created_again_after_a_conflict_does_not_accept_the_next_spare(data: Any, handle: str) -> None:
    conflict = assess("Standby", data, pvc(bound=True, volumeName="spare-1"), handle)
    assert assess("Primary", data, pvc(bound=True, volumeName="spare-2"), handle, conflict).state == "Conflict"
    assert assess("Primary", data, handle=REPLICA.csi_id if data is REPLICA else handle, last=conflict).state == "Bound"


@pytest.mark.parametrize(("volume", "expected"), [("spare", "Conflict"), ("pvc-uid", "Bound")])
def test_claim_without_data_accepts_a_restored_volume_but_not_a_spare(volume: str, expected: str) -> None:
    missing = assess("Standby", None, pvc())
    assert assess("Primary", None, pvc(bound=True, volumeName=volume), OTHER_VOLUME, missing).state == expected


def test_exemption_that_was_copied_to_the_standby_does_not_discard_the_replica() -> None:
    entry = assess("Standby", REPLICA, pvc(mark="false"))
    assert entry.state == "Conflict"
    with pytest.raises(FailedPrecondition):
        provisioning.choose_source([resource(role="Standby", claims=[entry])], pvc(mark="false"))
    assert assess("Primary", REPLICA, pvc(mark="false"), last=BLOCK).state == "Reserved"


@pytest.mark.parametrize(
    ("role", "entries", "claim", "expected"),
    [
        ("Standby", [], pvc(), ["uid"]),
        ("Standby", [], pvc(bound=True), []),
        ("Standby", [BLOCK], pvc(mark="false"), []),
        ("Primary", [BLOCK], pvc(), []),
        ("Primary", [BLOCK], pvc(mark="false"), ["uid"]),
    ],
)
def test_only_a_claim_that_needs_no_replicated_data_may_bind_to_any_volume(
    role: str, entries: list[ClaimStatus], claim: Any, expected: list[str]
) -> None:
    observed = Observed("here", {}, claims={"data": claim})
    assert provisioning.list_ordinary_claims(SiteStatus(role=role, claims=entries), observed) == expected


@pytest.mark.parametrize(("entry", "final"), [(changed(OURS, state="Bound"), ""), (OURS, ""), (THEIRS, "old")])
def test_old_backup_is_final_only_if_this_site_has_not_served_the_claim(entry: ClaimStatus, final: str) -> None:
    description = encode_shared([changed(entry, backup="old")], {}, "here")
    assert decode_shared(description, SiteStatus())["data"].shared.final == final


def test_claim_that_has_left_before_a_promotion_gets_an_empty_volume_only_on_request() -> None:
    observed = Observed("here", {}, retained={"data": "/copy"})
    (entry,) = assess_claims(resource().settings, observed, SiteStatus(role="Standby"), is_primary=True)
    assert (entry.state, entry.message) == ("Missing", "")
    promoted = [resource(role="Primary", claims=[entry])]
    with pytest.raises(FailedPrecondition):
        provisioning.choose_source(promoted, pvc())
    for claim in (pvc(mark="false"), pvc(dataSource={"name": "backup"})):
        assert provisioning.choose_source(promoted, claim) is None


@pytest.mark.parametrize(("state", "is_offered"), [("Bound", False), ("Reserved", True)])
def test_retained_volume_is_offered_only_if_its_claim_was_not_deleted_at_the_primary(
    state: str, is_offered: bool
) -> None:
    entry = assess("Primary", replace(REPLICA, had_claim=True), last=changed(BLOCK, state=state))
    assert (entry is not None) == is_offered


def test_metric_follows_the_ready_condition_while_the_resource_exists() -> None:
    for ready, expected in ((["True"], 1), (["False"], 0), ([], None)):
        conditions = [{"conditions": [{"type": "Ready", "status": each}]} for each in ready]
        controller._export_readiness([structs.replace(resource(), status=each) for each in conditions])
        assert metrics.registry().get_sample_value("curve_csi_replication_ready", {"replication": "shop"}) == expected


@pytest.mark.parametrize(
    ("initial_role", "status", "is_marked"),
    [
        ("Primary", {}, False),
        ("Standby", {"role": "Primary", "request": Request(id="1", action="Demote")}, False),
        ("Standby", {}, True),
        ("Primary", {"role": "Standby"}, True),
        ("Primary", {"role": "Primary", "phase": "Superseded"}, True),
    ],
)
def test_claim_waits_while_the_role_is_undecided_but_is_not_marked_as_awaiting_data(
    initial_role: str, status: dict[str, Any], is_marked: bool
) -> None:
    with pytest.raises(FailedPrecondition) as caught:
        provisioning.choose_source(
            [structs.replace(resource(**status), spec=SPEC | {"initialRole": initial_role})], pvc()
        )
    assert isinstance(caught.value, provisioning.RoleUndecided) != is_marked


@pytest.mark.parametrize("fields", [{"action": "Drill"}, {"action": "Promote", "force": True}])
def test_standby_that_has_lost_a_volume_of_its_last_point_refuses_in_time(fields: dict[str, Any]) -> None:
    standby = site(pb.ROLE_STANDBY, pb.ROLE_PRIMARY)
    standby.ClearField("volumes")
    request = Request(id="1", started=1, **fields)
    assert requests.decide(request, standby, [BLOCK], {}, 2 + requests.WAIT_SECONDS)[0] == "fail"


def test_claim_that_is_created_during_a_refused_demotion_gets_an_ordinary_volume() -> None:
    before = SiteStatus(role="Primary", request=Request(id="1", action="Demote"))
    entries = assess_claims(resource().settings, Observed("here", {}, claims={"data": pvc()}), before, is_primary=True)
    refused = resource(role="Primary", claims=entries, request=Request(id="1", action="Demote", state="Failed"))
    assert provisioning.choose_source([refused], pvc()) is None


@pytest.mark.parametrize(
    ("data", "handle", "expected"),
    [
        (REPLICA, "", "Reserved"),
        (REPLICA, REPLICA.csi_id, "Bound"),
        (REPLICA, OTHER_VOLUME, "Conflict"),
        (OURS, "", "Reserved"),
        (OURS, OUR_DIRECTORY, "Bound"),
        (OURS, "1.here/shared/empty", "Conflict"),
    ],
)
def test_new_resource_at_a_primary_keeps_the_data_that_the_service_has(data: Any, handle: str, expected: str) -> None:
    first = assess("Primary", data, handle=handle, is_new=True)
    for entry in (first, assess("Primary", data, handle=handle, last=first)):
        assert entry.state == expected
        assert (entry.volume, entry.shared) == ((REPLICA.csi_id, None) if data is REPLICA else ("", OURS.shared))


def test_resource_cannot_use_the_replication_of_another_installation_or_namespace() -> None:
    labels = {resources.INSTALLATION_LABEL: "lost", resources.NAMESPACE_LABEL: "shop"}
    with pytest.raises(FailedPrecondition, match="take-over=lost"):
        resources.check_owner(resource(), labels, "ours")
    successor = with_metadata(resource(), annotations={"csi.curve.io/take-over": "lost"})
    resources.check_owner(successor, labels, "ours")
    with pytest.raises(FailedPrecondition, match="volumes of the namespace shop"):
        resources.check_owner(structs.replace(successor, spec={"claims": {"namespace": "other"}}), labels, "ours")


def test_abandoned_move_waits_for_a_shared_claim_that_is_being_deleted_and_then_restores_it() -> None:
    claim = with_metadata(pvc(bound=True), deletion_timestamp="2026-01-01T00:00:00Z")
    entry = assess("Standby", OURS, claim, OUR_DIRECTORY)
    request = Request(id="1", action="Promote", force=True, state="Preparing")
    assert requests.decide(request, SUCCESSOR, [entry], {}, 0)[0] == "wait"
    assert assess("Primary", OURS, last=assess("Standby", OURS, last=entry)).state == "Reserved"


@pytest.mark.parametrize(
    ("fields", "replication", "expected"),
    [
        ({"action": "Promote", "force": True, "state": "New"}, STANDBY, "fail"),
        ({"action": "Promote", "force": True}, STANDBY, "fail"),
        ({"action": "Demote"}, PRIMARY, "fail"),
        ({"action": "Demote", "backups": {"files": "running"}}, PRIMARY, "act"),
        ({"action": "Promote", "force": True, "force_token": "used"}, PRIMARY, "act"),
    ],
)
def test_request_that_an_outage_has_held_up_expires_unless_it_has_begun(
    fields: dict[str, Any], replication: pb.Replication, expected: str
) -> None:
    request = Request(**{"id": "1", "state": "Preparing", "started": 1} | fields)
    steps = [requests.decide(request, replication, [BLOCK], {}, now)[0] for now in (2, 2 + requests.EXPIRY_SECONDS)]
    assert steps == ["act", expected]


def test_created_claim_has_only_the_annotations_by_which_helm_and_cloudnativepg_adopt_it() -> None:
    kept = {"cnpg.io/nodeSerial": "1", "cnpg.io/pvcStatus": "ready", "meta.helm.sh/release-name": "db"}
    claim = with_metadata(pvc(bound=True), annotations=kept | {AWAITS_DATA: ""})
    sent = json.loads(assess("Primary", None, claim, OTHER_VOLUME).manifest)
    sent["metadata"]["annotations"][AWAITS_DATA] = "false"
    built = claim_record.build_claim(claim_record.parse(json.dumps(sent)), "copy", "data")
    assert built["metadata"]["annotations"] == kept | {"meta.helm.sh/release-namespace": "copy"}


def test_service_accepts_the_description_of_hundreds_of_shared_claims() -> None:
    def check(count: int) -> None:
        entries = [changed(OURS, name=f"data-{number}", manifest="x" * 700) for number in range(count)]
        check_request(pb.ApplyRequest(name="shop", description=encode_shared(entries, {}, "here")))

    check(300)
    with pytest.raises(InvalidArgument, match="its description"):
        check(400)


def next_status(before: SiteStatus, role: str, volume: str) -> SiteStatus:
    """Return the next status of a site whose PVC stays bound to REPLICA, while the service lists `volume` for it."""
    retained = {} if volume == REPLICA.csi_id else {"data": "/csi/pvc-uid"}
    observed = Observed(
        "here",
        {"block": "block", "fs": "fs"},
        claims={"data": pvc(bound=True)},
        csi_volumes={"data": CsiSource("block", REPLICA.csi_id)},
        copies={"data": VolumeCopy(volume)},
        retained=retained,
    )
    entries = assess_claims(resource().settings, observed, before, is_primary=role == "Primary")
    return SiteStatus(role=role, phase="Replicating", claims=entries, retained=list(retained.values()))


@pytest.mark.parametrize("role", ["Standby", "Primary"])
def test_former_primary_does_not_use_the_old_volume_of_a_claim_that_the_other_site_has_replaced(role: str) -> None:
    status = next_status(next_status(SiteStatus(), "Primary", REPLICA.csi_id), "Standby", REPLICA.csi_id)
    assert not provisioning.list_outdated_volumes([resource(**dict(status))])
    # The service can receive the final point and promote itself between two rounds.
    for _ in range(2):
        status = next_status(status, role, OTHER_VOLUME)
        assert (status.claims[0].state, status.claims[0].volume) == ("Conflict", OTHER_VOLUME)
        assert provisioning.list_outdated_volumes([resource(**dict(status))]) == {"/csi/pvc-uid"}


@pytest.mark.parametrize(
    ("manifest", "is_accepted"),
    [
        ('{"spec": {"volumeMode": "Filesystem"}}', True),
        ('{"metadata":{"labels":{"volumeMode":"Filesystem"}},"spec":{"volumeMode":"Block"}}', False),
        ('{"metadata":{"labels":{"volumeMode":"Filesystem"}},"spec":{}}', False),
        ('"volumeMode":"Filesystem"', False),
    ],
)
def test_only_the_spec_at_the_primary_decides_the_volume_mode(manifest: str, is_accepted: bool) -> None:
    wanted = from_manifest(PersistentVolumeClaim, {"spec": {"volumeMode": "Filesystem"}})
    assert (check_volume_mode(wanted, manifest) == "") == is_accepted
