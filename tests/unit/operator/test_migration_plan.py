"""The steps of `kubectl curve migrate`, against a model of Kubernetes whose controllers act in any order.

tests/integration/operator/test_migrate_command.py runs them against the real controllers.
"""

import json
import random
import re
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from itertools import count
from typing import Any
from unittest.mock import Mock

import pytest

from curve_kube.objects.catalog import find_kind
from curve_kube.objects.core import Node, ResourceQuota
from curve_kube.objects.custom import CurveReplication
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import KubeObject, ObjectMeta
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import CSIDriver, DriverSpec, PersistentVolume, PersistentVolumeClaim, StorageClass
from curve_kubectl.migrate.migrator import Migrator
from curve_kubectl.migrate.plan import choose_step
from curve_kubectl.migrate.source_kind import classify
from curve_kubectl.migrate.state import (
    LIVE_OPTION,
    READY_REPORT,
    TOO_SMALL_REPORT,
    TRUST_OPTION,
    NodeReport,
    Observed,
    Request,
    find_migration,
)
from curve_kubectl.migrate.steps import Step
from curve_operator import inventory
from curve_operator.names import MIGRATION_DIVERGED_KEY, MIGRATION_KEY
from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.model import ClusterState, Status
from curve_storage.errors import AlreadyExists, CurveError, DeadlineExceeded, FailedPrecondition, InUse, NotFound
from tests.support.kube_objects import decoded

Object = dict[str, Any]
MOVE = Request("shop", "data", "curve-system", to_class="block", pod_spec={"containers": [{"image": "curve"}]})
BACK = replace(MOVE, to_class="", back_to="old")
CLASSES = {name: StorageClass(provisioner=name) for name in ("block", "fs", "nfs", "other")}
CLAIM = "PersistentVolumeClaim"
VOLUME = "PersistentVolume"
OWNERS = [{"kind": "StatefulSet", "name": "web", "uid": "1"}]


def name_of(item: Any) -> str:
    return str(item["metadata"]["name"])


def phase_of(item: Any) -> str:
    return str(item.get("status", {}).get("phase", "Pending"))


def policy_of(volume: Any) -> str:
    return str(volume["spec"]["persistentVolumeReclaimPolicy"])


def storage_of(volume: Any) -> str:
    """Return the key of a volume's data. An alias has the storage of the volume whose handle it names."""
    return str(volume["spec"].get("csi", {}).get("volumeHandle", name_of(volume)))


def merge(target: Object, patch: Any) -> None:
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


def manifest(**spec: Any) -> Object:
    """Return the PVC as its owner would create it."""
    metadata = {"namespace": "shop", "name": "data", "labels": {"app": "web"}, "ownerReferences": OWNERS}
    base = {"accessModes": ["ReadWriteOnce"], "volumeMode": "Filesystem", "storageClassName": "other"}
    return {"kind": CLAIM, "metadata": metadata, "spec": base | {"resources": {"requests": {"storage": "1Gi"}}} | spec}


def refer_to(claim: Object) -> Object:
    return {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}


class Kubernetes:
    """The objects by their names, and what each volume stores, which is the number of the application's last write."""

    def __init__(self) -> None:
        self.objects: dict[str, Object] = {}
        self.stored = {"old": 1}
        self.acknowledged = 1
        self.copy_fails = self.waits_for_consumer = False
        self.attaches = True
        self.node_names = ["n1", "n2"]
        self.needed_size = "0"
        self.deleted_owners: list[str] = []
        self.nodes: list[NodeReport] = []
        self._numbers = count(1)
        self.create(manifest())
        self._provision(self.claim, "old")
        self.settle()

    @property
    def claim(self) -> Object:
        return self.objects["data"]

    def of_kind(self, kind: str) -> list[Object]:
        return [each for each in self.objects.values() if each["kind"] == kind]

    def create(self, item: Any) -> None:
        if name_of(item) not in self.objects:
            self.objects[name_of(item)] = deepcopy(item)
            self.update(name_of(item), metadata={"uid": f"uid-{next(self._numbers)}"}, status={"phase": "Pending"})

    def update(self, name: str, **patch: Any) -> None:
        before = deepcopy(self.objects[name])
        merge(self.objects[name], patch)
        if self.objects[name] != before:
            self.objects[name]["metadata"]["resourceVersion"] = str(next(self._numbers))

    def delete(self, name: str) -> None:
        self.update(name, metadata={"deletionTimestamp": "now", "finalizers": ["protection"]})

    def observe(self, **fields: Any) -> Observed:
        objects = {name: from_manifest(find_kind("v1", each["kind"]), each) for name, each in self.objects.items()}
        volumes = {name: each for name, each in objects.items() if isinstance(each, PersistentVolume)}
        labelled = [each for each in volumes.values() if MIGRATION_KEY in each.metadata.labels]
        temporary = [each for name, each in objects.items() if name.startswith("migrate-")]
        fields["temporary_claims"] = {each.name: each for each in temporary if isinstance(each, PersistentVolumeClaim)}
        fields["temporary_pods"] = {each.name: each for each in temporary if isinstance(each, Pod)}
        pods = [objects["app"]] if "app" in objects else []
        drivers = {"block": False, "fs": True}
        fields |= {"classes": CLASSES, "drivers": drivers, "deleted_owners": self.deleted_owners, "nodes": self.nodes}
        copies = [each for each in self.of_kind("Pod") if name_of(each).endswith("-copy")]
        fields["pod_report"] = copies[-1]["status"].get("report", "") if copies else ""
        fields["source_manifest"] = deepcopy(self.volume_of(self.objects.get("data")) or self._find_recorded_source())
        if fields["source_manifest"]:
            source = volumes[name_of(fields["source_manifest"])]
            driver = CSIDriver(spec=DriverSpec(attach_required=self.attaches)) if source.driver else None
            fields["source_kind"] = classify(source, driver, [node(each) for each in self.node_names])
        return Observed(deepcopy(self.objects.get("data")), labelled, volumes, pods, **fields)

    def _find_recorded_source(self) -> Object | None:
        recorded = (each for each in self.of_kind(VOLUME) if MIGRATION_KEY in each["metadata"].get("annotations", {}))
        return next(recorded, None)

    def volume_of(self, claim: Object | None) -> Any:
        """Return the PersistentVolume of a PVC if each of the two is bound to the other, or else None."""
        if claim is None or phase_of(claim) != "Bound":
            return None
        volume = self.objects.get(claim["spec"]["volumeName"])
        return volume if volume and volume["spec"].get("claimRef", {}).get("uid") == claim["metadata"]["uid"] else None

    def take(self, step: Step) -> None:
        if step.action == "create":
            self.create(step.subject)
        elif step.subject and (current := self.objects.get(name_of(step.subject))):
            is_same = all(
                current["metadata"][key] == step.subject["metadata"][key] for key in ("uid", "resourceVersion")
            )
            if step.action == "delete" and is_same:
                self.delete(name_of(current))
            elif step.patch and step.patch["metadata"]["resourceVersion"] == current["metadata"]["resourceVersion"]:
                self.update(name_of(current), **step.patch)

    def settle(self) -> None:
        for _ in range(3):
            for name in list(self.objects):
                self.reconcile(name)

    def reconcile(self, name: str) -> None:
        item = self.objects[name]
        if "deletionTimestamp" in item["metadata"]:
            is_bound = any(refer_to(each) == item["spec"].get("claimRef") for each in self.of_kind(CLAIM))
            if not is_bound and not any(name in self._claims_of(pod) for pod in self.of_kind("Pod")):
                del self.objects[name]
        else:
            {CLAIM: self._bind, VOLUME: self._reclaim, "Pod": self._run}[item["kind"]](item)

    def _claims_of(self, pod: Object) -> list[str]:
        return [each["persistentVolumeClaim"]["claimName"] for each in pod["spec"]["volumes"]]

    def _provision(self, claim: Object, name: str) -> None:
        spec = {key: claim["spec"][key] for key in ("accessModes", "storageClassName")} | {
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": refer_to(claim),
            "persistentVolumeReclaimPolicy": "Delete",
        }
        metadata = {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": "driver"}}
        self.create({"kind": VOLUME, "metadata": metadata, "spec": spec})
        self.stored.setdefault(name, 0)

    def _bind(self, claim: Object) -> None:
        name = name_of(claim)
        uid = claim["metadata"]["uid"]
        accepted = (uid, None) if phase_of(claim) == "Pending" else (uid,)
        for volume in self.of_kind(VOLUME):
            reference = volume["spec"].get("claimRef", {"name": ""})
            is_wanted = claim["spec"].get("volumeName", name_of(volume)) == name_of(volume)
            if is_wanted and reference["name"] == name and reference.get("uid") in accepted:
                self.update(name_of(volume), spec={"claimRef": {"uid": uid}}, status={"phase": "Bound"})
                self.update(name, spec={"volumeName": name_of(volume)}, status={"phase": "Bound"})
                return
        if phase_of(claim) != "Pending":
            self.update(name, status={"phase": "Lost"})
        elif "volumeName" not in claim["spec"]:
            self._choose_volume(claim)

    def _choose_volume(self, claim: Object) -> None:
        if self.waits_for_consumer and not any(name_of(claim) in self._claims_of(pod) for pod in self.of_kind("Pod")):
            return
        if unclaimed := [each for each in self.of_kind(VOLUME) if "claimRef" not in each["spec"]]:
            annotations = {"pv.kubernetes.io/bound-by-controller": "yes"}
            self.update(
                name_of(unclaimed[0]), metadata={"annotations": annotations}, spec={"claimRef": refer_to(claim)}
            )
        else:
            self._provision(claim, f"pvc-{claim['metadata']['uid']}")

    def _reclaim(self, volume: Object) -> None:
        uid = volume["spec"].get("claimRef", {}).get("uid")
        if uid is None:
            self.update(name_of(volume), status={"phase": "Available"})
        elif all(each["metadata"]["uid"] != uid for each in self.of_kind(CLAIM)):
            self.update(name_of(volume), status={"phase": "Released"})
            # A CSI driver also deletes a volume that names no provisioner.
            provisioner = volume["metadata"].get("annotations", {}).get("pv.kubernetes.io/provisioned-by", "driver")
            if policy_of(volume) == "Delete" and provisioner == "driver":
                del self.objects[name_of(volume)], self.stored[storage_of(volume)]

    def _run(self, pod: Object) -> None:
        """Act as the kubelet, which checks the PVCs only when it starts a pod, and as the pod's program."""
        if phase_of(pod) == "Pending":
            claims = [self.objects.get(name) for name in self._claims_of(pod)]
            volumes = [self.volume_of(each) for each in claims]
            if all(volumes) and not any("deletionTimestamp" in each["metadata"] for each in claims):
                (container,) = pod["spec"]["containers"]
                used = {
                    each["name"] for each in (*container.get("volumeMounts", ()), *container.get("volumeDevices", ()))
                }
                declared = zip(pod["spec"]["volumes"], volumes, strict=True)
                mounted = [storage_of(volume) for each, volume in declared if each["name"] in used]
                self.update(
                    name_of(pod), status={"phase": "Running", "mounted": mounted, "read": self.stored[mounted[0]]}
                )
        elif name_of(pod) == "app":
            (volume,) = pod["status"]["mounted"]
            assert self.stored[volume] == self.acknowledged, "the application has lost a write"
            self.stored[volume] = self.acknowledged = self.acknowledged + 1
        elif phase_of(pod) == "Running" and name_of(pod).endswith("-copy"):
            self._copy(pod)

    def _copy(self, pod: Object) -> None:
        """Copy what the source had when it was mounted, as a mount that has lost its device would."""
        _, target = pod["status"]["mounted"]
        is_live = LIVE_OPTION in pod["spec"]["containers"][0]["command"]
        if inventory.parse_bytes(self.objects[target]["spec"]["capacity"]["storage"]) < inventory.parse_bytes(
            self.needed_size
        ):
            self.update(name_of(pod), status={"phase": "Failed", "report": TOO_SMALL_REPORT})
        elif is_live:
            self.stored[target] = pod["status"]["read"]
            self.update(name_of(pod), status={"report": READY_REPORT})
        else:
            self.stored[target] = 0 if self.copy_fails else pod["status"]["read"]
            self.update(name_of(pod), status={"phase": "Failed" if self.copy_fails else "Succeeded"})

    def start_application(self) -> None:
        spec = {
            "nodeName": "n1",
            "containers": [{"name": "app", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        }
        self.create({"kind": "Pod", "metadata": {"name": "app"}, "spec": spec})

    def assert_intact(self, storage_class: str, volumes: int) -> None:
        """Check that the PVC has the latest data and its metadata, and that nothing temporary is left."""
        self.settle()
        observed = self.observe()
        volume = self.volume_of(self.claim)
        assert (volume["spec"]["storageClassName"], self.stored[name_of(volume)]) == (storage_class, self.acknowledged)
        assert (self.claim["metadata"]["labels"], self.claim["metadata"]["ownerReferences"]) == ({"app": "web"}, OWNERS)
        assert not observed.temporary and not find_migration(observed.labelled)
        assert len(observed.volumes) == volumes and "old" in observed.volumes
        assert all(
            (each.status.phase, each.spec.persistent_volume_reclaim_policy) == ("Released", "Retain")
            for each in observed.labelled
        )
        assert len(observed.labelled) == volumes - 1


class Command:
    """One run of the command."""

    def __init__(self, cluster: Kubernetes, request: Request) -> None:
        self._cluster = cluster
        self._request = request
        self._is_new = True

    def choose(self) -> Step:
        observed = self._cluster.observe()
        step = choose_step(self._request, observed, is_new_command=self._is_new)
        self._is_new = self._is_new and not find_migration(observed.labelled)
        return step

    def run(self, steps: int = 50, until: Callable[[], object] = lambda: False) -> str:
        """Return the summary, or "" if the command was interrupted."""
        for _ in range(steps):
            if until():
                break
            if (step := self.choose()).action == "done":
                return step.message
            self._cluster.take(step)
            for name in list(self._cluster.objects):
                self._cluster.reconcile(name)
        return ""


def reserve_copy(cluster: Kubernetes) -> None:
    """Migrate until the copy is reserved for the name of the PVC."""
    command = Command(cluster, MOVE)
    command.run(until=lambda: command.choose().message.startswith("reserving pv/pvc-"))
    command.run(1)


STEPS = 26


@pytest.mark.parametrize("steps", range(STEPS + 1))
def test_migration_that_is_interrupted_after_any_step_finishes_when_repeated(steps: int) -> None:
    cluster = Kubernetes()
    assert Command(cluster, MOVE).run(steps) or steps < STEPS
    summary = Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)
    assert cluster.claim["spec"]["storageClassName"] == "block"
    assert policy_of(cluster.objects[cluster.claim["spec"]["volumeName"]]) == "Delete"
    assert "kubectl curve migrate pvc/data -n shop --back-to old" in summary and "kubectl patch pv old" in summary


@pytest.mark.parametrize("steps", range(STEPS + 1))
def test_migration_that_is_interrupted_after_any_step_can_be_taken_back(steps: int) -> None:
    cluster = Kubernetes()
    uid = cluster.claim["metadata"]["uid"]
    Command(cluster, MOVE).run(steps)
    try:
        Command(cluster, BACK).run()
    except FailedPrecondition as error:
        assert error.todo == "To finish it, run: kubectl curve migrate pvc/data -n shop --to-class block"
        Command(cluster, MOVE).run()
        Command(cluster, BACK).run()
    was_cancelled = cluster.claim["metadata"]["uid"] == uid
    cluster.assert_intact("other", volumes=1 if was_cancelled else 2)
    assert cluster.claim["spec"]["volumeName"] == "old"
    assert policy_of(cluster.objects["old"]) == ("Delete" if was_cancelled else "Retain")


@pytest.mark.parametrize("seed", range(36))
def test_no_write_is_lost_among_concurrent_commands_pods_and_a_controller_that_creates_the_claim(seed: int) -> None:
    chance = random.Random(seed)
    cluster = Kubernetes() if seed < 24 else in_service()
    cluster.waits_for_consumer = seed % 3 == 0
    if seed >= 24:
        Command(cluster, MOVE).run(seed - 22)
    commands = [Command(cluster, MOVE) for _ in range(3)]
    delayed: dict[int, Step] = {}
    for _ in range(500):
        number = chance.randrange(len(commands))
        draw = chance.random()
        if draw < 0.5:
            cluster.reconcile(chance.choice(list(cluster.objects)))
        elif draw < 0.53:
            cluster.start_application()
        elif draw < 0.63:
            # In half of the runs, a pod that has started outlasts a copy.
            if seed % 2 or chance.random() < 0.05 or phase_of(cluster.objects.get("app", {})) == "Pending":
                cluster.objects.pop("app", None)
        elif draw < 0.66:
            cluster.create(manifest())
        elif draw < 0.665:
            # A drain deletes the temporary pods.
            for pod in cluster.of_kind("Pod"):
                cluster.delete(name_of(pod))
        elif draw < 0.68:
            # Going back after a finished migration discards writes by design, so this only cancels.
            found = find_migration(cluster.observe().labelled)
            if found and chance.random() < 0.3:
                with suppress(FailedPrecondition):
                    delayed[number] = Command(cluster, replace(BACK, back_to=found[0].name)).choose()
            commands[number] = Command(cluster, MOVE)
        elif number in delayed:
            # The last command is slow, so that its steps are far out of date.
            if number < 2 or chance.random() < 0.1:
                cluster.take(delayed.pop(number))
        else:
            with suppress(FailedPrecondition):
                delayed[number] = commands[number].choose()
                if delayed[number].planned and chance.random() < 0.5:
                    cluster.start_application()
                    cluster.reconcile("app")
    cluster.objects.pop("app", None)
    cluster.settle()
    found = find_migration(cluster.observe().labelled)
    if found and found[1].destination == found[0].name:
        assert Command(cluster, replace(BACK, back_to=found[0].name)).run()
    assert Command(cluster, MOVE).run()
    cluster.settle()
    cluster.assert_intact("block", volumes=len(cluster.observe().labelled) + 1)


def test_pod_that_starts_just_before_the_first_step_delays_the_copy() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    first = command.choose()
    cluster.start_application()
    cluster.settle()
    cluster.take(first)
    assert not command.run()
    assert command.choose().message == "waiting until these pods have been deleted: app"
    cluster.delete("app")
    assert command.run()
    cluster.assert_intact("block", volumes=2)
    assert cluster.acknowledged > 50


def test_claim_that_a_controller_creates_first_gets_the_copy() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: "data" not in cluster.objects)
    cluster.create(manifest())
    assert "has created the PVC again, with the class 'other'" in command.run()
    cluster.assert_intact("block", volumes=2)


def test_claim_that_a_controller_creates_for_another_volume_is_left_to_the_user() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: "data" not in cluster.objects)
    cluster.create(manifest(volumeName="old"))
    with pytest.raises(AlreadyExists, match="created again by someone else, for pv/old"):
        command.run()
    assert phase_of(cluster.claim) == "Pending"
    cluster.delete("data")
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize(("request_", "storage_class", "volumes"), [(MOVE, "block", 2), (BACK, "other", 1)])
def test_claim_that_is_deleted_during_the_copy_returns(request_: Request, storage_class: str, volumes: int) -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run(4)
    cluster.delete("data")
    assert Command(cluster, request_).run()
    cluster.assert_intact(storage_class, volumes)


def test_failed_copy_is_reported_and_only_a_new_command_repeats_it() -> None:
    cluster = Kubernetes()
    cluster.copy_fails = True
    for _ in range(2):
        with pytest.raises(FailedPrecondition, match=r"the copy has failed.*--back-to old"):
            Command(cluster, MOVE).run()
    cluster.copy_fails = False
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)


def test_copy_is_not_used_if_the_source_was_given_back_to_the_claim_in_the_meantime() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: any(phase_of(each) == "Succeeded" for each in cluster.of_kind("Pod")))
    cluster.update("old", spec={"claimRef": refer_to(cluster.claim)})
    with pytest.raises(FailedPrecondition, match="cannot trust the copy"):
        command.run()


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("steps", range(4))
def test_verified_copy_is_not_used_if_the_source_was_given_back_afterwards(steps: int, is_deleted: bool) -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: (found := find_migration(cluster.observe().labelled)) and found[1].destination)
    command.run(steps)
    cluster.update("old", spec={"claimRef": refer_to(cluster.claim)})
    cluster.start_application()
    cluster.settle()
    del cluster.objects["app"]
    assert cluster.acknowledged > 1
    if is_deleted:
        del cluster.objects["data"]
    with pytest.raises(FailedPrecondition, match=r"cannot trust the copy.*--back-to old"):
        Command(cluster, MOVE).run()
    assert Command(cluster, BACK).run()
    cluster.assert_intact("other", volumes=2)
    assert policy_of(cluster.objects["old"]) == ("Retain" if is_deleted else "Delete")


@pytest.mark.parametrize("goes_back", [False, True])
@pytest.mark.parametrize("storage_class", ["block", "other"])
def test_stale_copy_that_a_controller_has_bound_is_reported_until_the_user_chooses(
    storage_class: str, goes_back: bool
) -> None:
    cluster = Kubernetes()
    reserve_copy(cluster)
    cluster.update("old", spec={"claimRef": refer_to(cluster.claim)})
    cluster.start_application()
    cluster.settle()
    del cluster.objects["app"], cluster.objects["data"]
    cluster.create(manifest(storageClassName=storage_class))
    cluster.settle()
    for _ in range(2):
        with pytest.raises(FailedPrecondition, match=r"pv/old may have newer data.*--back-to old"):
            Command(cluster, MOVE).run()
    if goes_back:
        assert Command(cluster, BACK).run()
        cluster.assert_intact("other", volumes=2)
    else:
        cluster.update("old", metadata={"annotations": {MIGRATION_DIVERGED_KEY: None}})
        assert "pv/old is retained" in Command(cluster, MOVE).run()


def test_deletion_of_the_claim_that_arrives_after_a_cancellation_has_no_effect() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: command.choose().message.startswith("deleting the PVC,"))
    delayed = command.choose()
    cluster.update("old", spec={"claimRef": refer_to(cluster.claim)})
    assert Command(cluster, BACK).run()
    cluster.take(delayed)
    cluster.assert_intact("other", volumes=2)


def test_claim_is_not_deleted_in_a_version_that_it_would_still_have_after_a_cancellation() -> None:
    """Test that the PVC is not deleted while it is Bound. Kubernetes marks it as Lost only at its next resync."""
    cluster = Kubernetes()
    Command(cluster, MOVE).run()
    command = Command(cluster, BACK)
    for _ in range(STEPS):
        cluster.take(command.choose())
        for volume in cluster.of_kind(VOLUME):
            cluster.reconcile(name_of(volume))
    assert phase_of(cluster.claim) == "Bound" and "deletionTimestamp" not in cluster.claim["metadata"]
    assert command.run()
    cluster.assert_intact("other", volumes=2)


def test_copy_that_another_command_has_started_again_ends_before_the_claim_gets_the_volume() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: any(phase_of(each) == "Succeeded" for each in cluster.of_kind("Pod")))
    decision = command.choose()
    (pod,) = map(name_of, cluster.of_kind("Pod"))
    del cluster.objects[pod]
    cluster.take(Command(cluster, MOVE).choose())
    cluster.reconcile(pod)
    cluster.take(decision)
    for _ in range(STEPS):
        cluster.take(command.choose())
        for item in (*cluster.of_kind(VOLUME), *cluster.of_kind(CLAIM)):
            cluster.reconcile(name_of(item))
    assert (phase_of(cluster.objects[pod]), phase_of(cluster.claim)) == ("Running", "Lost")
    assert command.run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize("request_", [MOVE, BACK])
def test_new_claim_does_not_get_an_owner_that_was_deleted_during_the_copy(request_: Request) -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run(4)
    cluster.deleted_owners = [OWNERS[0]["uid"]]
    cluster.delete("data")
    assert Command(cluster, request_).run()
    assert "ownerReferences" not in cluster.claim["metadata"]


def test_reserved_copy_is_released_if_the_record_is_lost() -> None:
    cluster = Kubernetes()
    reserve_copy(cluster)
    reverted = {"labels": None, "annotations": {MIGRATION_KEY: None}}
    cluster.update("old", metadata=reverted, spec={"claimRef": refer_to(cluster.claim)})
    cluster.settle()
    assert "is retained" in Command(cluster, BACK).run()
    cluster.assert_intact("other", volumes=2)


@pytest.mark.parametrize("phase", ["Pending", "Running"])
def test_changing_warning_about_the_pod_is_no_progress(phase: str) -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: command.choose().message == "creating the pod that copies")
    creation = command.choose()
    cluster.take(creation)
    cluster.update(name_of(creation.subject), status={"phase": phase})
    first, second = (
        choose_step(MOVE, replace(cluster.observe(), pod_warning=text), is_new_command=False) for text in "ab"
    )
    assert (first.message, first.warning, second.warning) == (second.message, "a", "b")


def test_old_volume_is_released_again_if_going_back_to_it_is_cancelled() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run()
    current = cluster.claim["spec"]["volumeName"]
    Command(cluster, BACK).run(until=lambda: phase_of(cluster.objects["old"]) == "Available")
    cluster.update(current, spec={"claimRef": refer_to(cluster.claim)})
    assert "pv/old is retained" in Command(cluster, replace(BACK, back_to=current)).run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize("waits_for_consumer", [False, True])
def test_volume_that_appears_after_the_checks_is_neither_overwritten_nor_deleted(waits_for_consumer: bool) -> None:
    cluster = Kubernetes()
    cluster.waits_for_consumer = waits_for_consumer
    Command(cluster, MOVE).run(1)
    metadata = {"name": "rescued", "annotations": {"pv.kubernetes.io/provisioned-by": "driver"}}
    cluster.create({"kind": VOLUME, "metadata": metadata, "spec": {"persistentVolumeReclaimPolicy": "Delete"}})
    cluster.stored["rescued"] = -1
    with pytest.raises(FailedPrecondition, match=r"cannot copy to pv/rescued.*--back-to old"):
        Command(cluster, MOVE).run()
    assert Command(cluster, BACK).run() and Command(cluster, MOVE).run()
    assert cluster.stored["rescued"] == -1
    del cluster.objects["rescued"]
    cluster.assert_intact("block", volumes=2)


def test_source_whose_record_and_policy_were_reverted_survives_the_cleanup() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run(5)
    reverted = {"labels": None, "annotations": {MIGRATION_KEY: None}}
    cluster.update("old", metadata=reverted, spec={"persistentVolumeReclaimPolicy": "Delete"})
    with pytest.raises(FailedPrecondition, match="removed its record") as raised:
        Command(cluster, MOVE).run()
    cluster.settle()
    assert cluster.stored == {"old": 1}
    cluster.update("old", **json.loads(raised.value.todo.split("'")[1]))
    cluster.settle()
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)


def test_source_that_is_deleted_during_the_copy_lasts_until_the_claim_has_the_copy() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(4)
    cluster.delete("old")
    assert command.run()
    cluster.settle()
    assert "old" not in cluster.objects and cluster.stored[cluster.claim["spec"]["volumeName"]] == 1


@pytest.mark.parametrize("steps", range(4))
def test_verified_copy_is_retained_if_the_source_disappears_with_the_record(steps: int) -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: any(phase_of(each) == "Succeeded" for each in cluster.of_kind("Pod")))
    command.run(steps)
    del cluster.objects["old"], cluster.stored["old"], cluster.objects["data"]
    # A StatefulSet gets an empty volume instead.
    cluster.create(manifest())
    cluster.settle()
    assert Command(cluster, MOVE).run()
    cluster.settle()
    assert 1 in cluster.stored.values()


def test_cancellation_retains_a_source_whose_policy_was_reverted_while_its_claim_is_being_deleted() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: command.choose().message.startswith("deleting the PVC,"))
    cluster.take(command.choose())
    cluster.update("old", spec={"claimRef": refer_to(cluster.claim), "persistentVolumeReclaimPolicy": "Delete"})
    cancellation = Command(cluster, BACK)
    for _ in range(3):
        cluster.take(cancellation.choose())
    assert cancellation.run()
    cluster.assert_intact("other", volumes=2)


def test_cancellation_does_not_give_the_policy_delete_to_a_source_that_is_still_released() -> None:
    """A provisioner deletes such a volume without looking for its PVC, whose phase Kubernetes updates only later."""
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    for _ in range(2):
        cluster.take(command.choose())
    temporary = find_migration(cluster.observe().labelled)[1].source_claim
    cluster.reconcile(temporary)
    del cluster.objects[temporary]
    cluster.reconcile("old")
    cancellation = Command(cluster, BACK)
    for _ in range(4):
        cluster.take(cancellation.choose())
    assert (phase_of(cluster.objects["old"]), policy_of(cluster.objects["old"])) == ("Released", "Retain")
    assert cancellation.run()
    cluster.assert_intact("other", volumes=1)


def test_result_of_a_pod_does_not_count_for_another_target() -> None:
    """The command reads the pods before the PVCs, so it can see a pod that has been deleted with its target."""
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: any(phase_of(each) == "Succeeded" for each in cluster.of_kind("Pod")))
    target = cluster.objects.pop(find_migration(cluster.observe().labelled)[1].target_claim)
    cluster.create(target | {"spec": {key: value for key, value in target["spec"].items() if key != "volumeName"}})
    cluster.settle()
    assert command.run()
    cluster.assert_intact("block", volumes=2)


def test_copy_survives_the_deletion_of_its_temporary_claim_while_the_pod_holds_that() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(until=lambda: any(phase_of(each) == "Succeeded" for each in cluster.of_kind("Pod")))
    cluster.delete(find_migration(cluster.observe().labelled)[1].target_claim)
    assert command.run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize(("affinity", "is_required"), [({}, True), ({"nodeAffinity": {"required": {}}}, False)])
def test_only_a_directory_on_a_node_that_the_user_names_must_have_files(affinity: Object, is_required: bool) -> None:
    cluster = Kubernetes()
    cluster.update("old", spec={"hostPath": {"path": "/data"}, **affinity})
    pod = Command(cluster, replace(MOVE, node="n1")).choose().planned[-1]
    assert ("--require-files" in pod["spec"]["containers"][0]["command"]) == is_required


def test_target_does_not_wait_for_a_backup_of_a_former_cluster() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run(until=lambda: bool(cluster.of_kind("Pod")))
    target = cluster.objects[find_migration(cluster.observe().labelled)[1].target_claim]
    assert target["metadata"]["annotations"]["csi.curve.io/restore-from"] == "none"


def test_target_that_is_created_again_is_copied_again() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run(until=lambda: any(phase_of(each) == "Succeeded" for each in cluster.of_kind("Pod")))
    del cluster.objects[find_migration(cluster.observe().labelled)[1].target_claim]
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)


def test_going_back_does_not_take_a_volume_that_another_claim_has_got_in_the_meantime() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run()
    current = cluster.claim["spec"]["volumeName"]
    Command(cluster, BACK).run(until=lambda: find_migration(cluster.observe().labelled))
    cluster.create(manifest(volumeName="old") | {"metadata": {"namespace": "bank", "name": "ledger"}})
    cluster.update("old", spec={"claimRef": {"namespace": "bank", "name": "ledger", "uid": None}})
    cluster.settle()
    with pytest.raises(FailedPrecondition, match="given to another PVC"):
        Command(cluster, BACK).run()
    assert Command(cluster, replace(BACK, back_to=current)).run()
    assert (cluster.claim["spec"]["volumeName"], phase_of(cluster.objects["ledger"])) == (current, "Bound")


def test_migration_does_not_begin_if_the_target_could_bind_to_an_existing_volume() -> None:
    cluster = Kubernetes()
    cluster.create({"kind": VOLUME, "metadata": {"name": "rescued"}, "spec": {"storageClassName": "block"}})
    with pytest.raises(FailedPrecondition, match=r"could choose.*rescued"):
        Command(cluster, MOVE).choose()
    assert Command(cluster, replace(MOVE, to_class="fs")).choose().action == "patch"


def test_migration_whose_copy_is_deleted_can_be_cancelled() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run(until=lambda: "data" not in cluster.objects)
    del cluster.objects[find_migration(cluster.observe().labelled)[1].destination]
    with pytest.raises(FailedPrecondition, match=r"has been deleted.*--back-to old"):
        Command(cluster, MOVE).run()
    assert Command(cluster, BACK).run()
    cluster.assert_intact("other", volumes=1)


def test_command_does_not_restart_what_another_one_has_cancelled() -> None:
    cluster = Kubernetes()
    command = Command(cluster, MOVE)
    command.run(3)
    Command(cluster, BACK).run()
    with pytest.raises(FailedPrecondition, match="another command has cancelled"):
        command.run()


def test_new_claim_keeps_what_is_independent_of_the_volume() -> None:
    cluster = Kubernetes()
    annotations = {"meta.helm.sh/release-name": "web", "volume.kubernetes.io/selected-node": "n1"}
    spec = {"dataSource": {"name": "snapshot"}, "accessModes": ["ReadOnlyMany"]}
    cluster.update("data", spec=spec)
    cluster.update("old", spec={"persistentVolumeReclaimPolicy": "Retain"})
    command = Command(cluster, replace(MOVE, to_class="fs", size="3Gi"))
    command.run(3)
    cluster.update("data", metadata={"annotations": annotations})
    assert command.run()
    volume = cluster.volume_of(cluster.claim)
    assert cluster.claim["metadata"]["annotations"] == {"meta.helm.sh/release-name": "web"}
    size = {"requests": {"storage": "3Gi"}}
    expected = manifest(accessModes=["ReadOnlyMany"], storageClassName="fs", volumeName=name_of(volume), resources=size)
    assert cluster.claim["spec"] == expected["spec"]
    assert (policy_of(volume), volume["spec"]["accessModes"]) == ("Retain", ["ReadOnlyMany"])
    assert Command(cluster, BACK).run()
    assert cluster.claim["spec"]["resources"] == {"requests": {"storage": "1Gi"}}


@pytest.mark.parametrize(("driver", "expected"), [("block", "slow"), ("other", None)])
def test_attributes_class_is_kept_only_within_one_driver(driver: str, expected: str | None) -> None:
    cluster = Kubernetes()
    cluster.update("data", spec={"volumeAttributesClassName": "slow"})
    cluster.update("old", spec={"csi": {"driver": driver}})
    (target,) = (each for each in Command(cluster, MOVE).choose().planned if name_of(each).endswith("-target"))
    assert target["spec"].get("volumeAttributesClassName") == expected


def diagnose(cluster: Kubernetes) -> set[str]:
    objects = [each for each in cluster.objects.values() if each["kind"] != "Pod"]
    state = assemble(
        ClusterState(time=1, status=Status()), [], inventory.convert(decoded(objects), MOVE.curve_namespace)
    )
    return {finding.code for finding in derive_findings(state, namespaces=["shop", MOVE.curve_namespace])}


def test_doctor_tells_a_migration_from_a_missing_volume() -> None:
    cluster = Kubernetes()
    codes = set()
    assert Command(cluster, MOVE).run(until=lambda: codes.update(diagnose(cluster)))
    assert "claim_migrating" in codes and "volume_missing" not in codes
    del cluster.objects[cluster.claim["spec"]["volumeName"]]
    cluster.settle()
    assert diagnose(cluster) == {"volume_missing"}


def quota(key: str, hard: str, used: str) -> ResourceQuota:
    return from_manifest(ResourceQuota, {"status": {"hard": {key: hard}, "used": {key: used}}})


def replication(state: str) -> CurveReplication:
    status = {"claims": [{"name": "data", "state": state}]}
    return CurveReplication(ObjectMeta(name="dr"), spec={"claims": {"namespace": "shop"}}, status=status)


@pytest.mark.parametrize(
    ("options", "changes", "others", "message"),
    [
        ({"to_class": "absent"}, {}, {}, "absent, which does not exist"),
        ({"to_class": "fs"}, {"data": {"spec": {"volumeMode": "Block"}}}, {}, "raw block device"),
        ({}, {"data": {"spec": {"accessModes": ["ReadWriteMany"]}}}, {}, "only one node can mount"),
        ({"to_class": "nfs"}, {}, {}, "not one of Curve's.*Choose one of block, fs"),
        ({"size": "1G"}, {}, {}, "cannot shrink"),
        ({}, {}, {"loses_encryption": True}, "does not encrypt.*--allow-unencrypted"),
        ({}, {"old": {"spec": {"hostPath": {"path": "/data"}}}}, {}, "Name the node"),
        ({}, {"old": {"spec": {"claimRef": {"uid": "of another tenant"}}}}, {}, "not bound"),
        ({}, {"data": {"metadata": {"deletionTimestamp": "now"}}}, {}, "being deleted"),
        ({"to_class": "", "back_to": "foreign"}, {}, {}, "not a retained old volume"),
        ({}, {}, {"replications": [replication("Bound")]}, "the CurveReplication dr replicates"),
        ({"size": "2Gi"}, {}, {"quotas": [quota("requests.storage", "5Gi", "5Gi")]}, "exceed requests.storage"),
        ({}, {}, {"quotas": [quota("block.storageclass.storage.k8s.io/persistentvolumeclaims", "0", "0")]}, "exceed"),
    ],
)
def test_migration_that_cannot_succeed_does_not_begin(
    options: Object, changes: Object, others: Object, message: str
) -> None:
    cluster = Kubernetes()
    for name, patch in changes.items():
        cluster.update(name, **patch)
    with pytest.raises(CurveError, match=message):
        choose_step(replace(MOVE, **options), cluster.observe(**others), is_new_command=True)


def test_user_can_accept_the_loss_of_encryption() -> None:
    observed = Kubernetes().observe(loses_encryption=True)
    assert choose_step(replace(MOVE, allow_unencrypted=True), observed, is_new_command=True).action == "patch"


def test_only_a_scheduled_pod_keeps_the_claim_in_service_within_a_full_quota_and_a_replicated_namespace() -> None:
    cluster = Kubernetes()
    others = {"quotas": [quota("requests.storage", "1Gi", "1Gi")], "replications": [replication("Unsupported")]}
    cluster.start_application()
    assert "claimRef" not in choose_step(MOVE, cluster.observe(**others), is_new_command=True).patch["spec"]
    cluster.update("app", spec={"nodeName": None})
    assert "claimRef" in choose_step(MOVE, cluster.observe(**others), is_new_command=True).patch["spec"]


def test_claim_does_not_go_back_while_a_pod_uses_it() -> None:
    cluster = Kubernetes()
    Command(cluster, MOVE).run()
    cluster.start_application()
    with pytest.raises(InUse, match=r"these pods use it: app.*whenScaled"):
        Command(cluster, BACK).choose()


def in_service() -> Kubernetes:
    """Return a cluster whose application runs on a volume that allows a first pass."""
    cluster = Kubernetes()
    cluster.update("old", spec={"csi": {"driver": "other", "volumeHandle": "old"}})
    cluster.start_application()
    cluster.settle()
    return cluster


def test_new_pod_makes_the_last_pass_after_the_application_has_stopped() -> None:
    cluster = in_service()
    command = Command(cluster, MOVE)
    assert not command.run()
    assert choose_step(MOVE, cluster.observe(), is_new_command=False, until_ready=True).action == "ready"
    assert command.choose().message == "waiting until these pods have been stopped and deleted: app"
    assert cluster.acknowledged > 50 and cluster.volume_of(cluster.claim) is cluster.objects["old"]
    (pod,) = (each for each in cluster.of_kind("Pod") if name_of(each).endswith("-copy"))
    assert "n1" in str(pod["spec"]["affinity"])
    cluster.delete("app")
    assert command.run()
    assert phase_of(pod) == "Running"
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize("is_evicted", [False, True])
def test_last_pass_skips_files_only_if_the_first_one_has_outlasted_the_application(is_evicted: bool) -> None:
    cluster = in_service()
    command = Command(cluster, MOVE)
    command.run(15)
    pod = find_migration(cluster.observe().labelled)[1].pod
    cluster.update("app", metadata={"deletionTimestamp": "2027-01-01T00:00:00Z"})
    assert command.choose().action == "wait"
    if is_evicted:
        cluster.delete(pod)
    del cluster.objects["app"]
    command.run(until=lambda: command.choose().message == "creating the pod that copies")
    assert (TRUST_OPTION in command.choose().subject["spec"]["containers"][0]["command"]) != is_evicted


@pytest.mark.parametrize("is_volume_deleted", [False, True])
def test_alias_that_is_deleted_with_the_policy_delete_takes_no_data_with_it(is_volume_deleted: bool) -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(15)
    migration = find_migration(cluster.observe().labelled)[1]
    cluster.update(migration.alias_volume, spec={"persistentVolumeReclaimPolicy": "Delete"})
    for name in (migration.pod, migration.alias_claim, *[migration.alias_volume] * is_volume_deleted):
        cluster.delete(name)
    cluster.settle()
    Command(cluster, MOVE).run(15)
    assert choose_step(MOVE, cluster.observe(), is_new_command=False, until_ready=True).action == "ready"
    cluster.delete("app")
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)


def reinstall(cluster: Kubernetes) -> str:
    """Delete the application and its PVC, install both again, and return the name of the PVC's new volume."""
    cluster.objects.pop("app", None)
    cluster.delete("data")
    cluster.settle()
    cluster.create(manifest())
    cluster.settle()
    volume = name_of(cluster.volume_of(cluster.claim))
    cluster.stored[volume] = cluster.acknowledged = 1000
    cluster.start_application()
    cluster.settle()
    return volume


def test_application_is_not_stopped_for_the_unfinished_migration_of_a_claim_that_has_been_replaced() -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(15)
    volume = reinstall(cluster)
    with pytest.raises(AlreadyExists, match=f"retained in pv/old.*--back-to {volume}"):
        choose_step(MOVE, cluster.observe(), is_new_command=True, until_ready=True)
    cluster.delete("app")
    cluster.delete("data")
    cluster.acknowledged = cluster.stored["old"]
    cluster.settle()
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize("cancels", [False, True])
@pytest.mark.parametrize("steps", [1, 8])
@pytest.mark.parametrize("build", [Kubernetes, in_service])
def test_claim_that_has_been_replaced_during_an_unfinished_migration_can_keep_its_volume(
    build: Callable[[], Kubernetes], steps: int, cancels: bool
) -> None:
    cluster = build()
    Command(cluster, MOVE).run(steps)
    volume = reinstall(cluster)
    old_data = cluster.stored["old"]
    cluster.delete("app")
    with pytest.raises(AlreadyExists, match=f"--back-to {volume}"):
        Command(cluster, replace(MOVE, to_class="", cancel=True) if cancels else MOVE).run()
    assert "pv/old is retained" in Command(cluster, replace(BACK, back_to=volume)).run()
    cluster.settle()
    observed = cluster.observe()
    assert name_of(cluster.volume_of(cluster.claim)) == volume and not observed.temporary
    assert {each.status.phase for each in observed.labelled} == {"Released"} and cluster.stored["old"] == old_data
    assert Command(cluster, MOVE).run()
    assert cluster.stored[name_of(cluster.volume_of(cluster.claim))] == cluster.acknowledged


def bind_source_by_hand(cluster: Kubernetes, name: str) -> None:
    """Bind the retained source to a new PVC, as an administrator does to get at its data."""
    cluster.create(manifest(volumeName="old") | {"metadata": {"namespace": "shop", "name": name}})
    cluster.update("old", spec={"claimRef": {"namespace": "shop", "name": name, "uid": None}})
    cluster.settle()


@pytest.mark.parametrize("keeps_other_claim", [False, True])
@pytest.mark.parametrize("ending", ["keep the replacement", "cancel", "finish"])
def test_migration_does_not_take_its_source_from_another_claim(ending: str, keeps_other_claim: bool) -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(15)
    cluster.delete("app")
    request = replace(MOVE, to_class="", cancel=True)
    if ending == "keep the replacement":
        request = replace(BACK, back_to=reinstall(cluster))
    elif ending == "cancel":
        cluster.delete("data")
        cluster.settle()
    else:
        Command(cluster, MOVE).run(
            until=lambda: cluster.objects.get("data") and cluster.claim["spec"]["volumeName"] != "old"
        )
    bind_source_by_hand(cluster, "rescue")
    with suppress(FailedPrecondition):
        Command(cluster, request).run()
    assert phase_of(cluster.objects["rescue"]) == "Bound"
    with pytest.raises(FailedPrecondition, match=f"shop/rescue.*kubectl annotate pv old {MIGRATION_KEY}-"):
        Command(cluster, request).run()
    if keeps_other_claim:
        cluster.update("old", metadata={"annotations": {MIGRATION_KEY: None}})
    else:
        cluster.delete("rescue")
    cluster.settle()
    # The PVC may no longer exist, and the user may have to choose between two volumes.
    with suppress(NotFound, FailedPrecondition):
        assert Command(cluster, request).run()
    cluster.settle()
    observed = cluster.observe()
    assert not observed.temporary and not find_migration(observed.labelled) and "old" in cluster.stored
    assert bool(cluster.volume_of(cluster.objects.get("rescue"))) == keeps_other_claim


def test_application_is_not_stopped_if_its_claim_has_been_created_again_on_the_source() -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(15)
    cluster.delete("app")
    cluster.delete("data")
    cluster.settle()
    bind_source_by_hand(cluster, "data")
    cluster.start_application()
    cluster.settle()
    with pytest.raises(FailedPrecondition, match=r"created again.*--back-to old"):
        choose_step(MOVE, cluster.observe(), is_new_command=True, until_ready=True)
    assert Command(cluster, BACK).run()
    cluster.delete("app")
    assert Command(cluster, MOVE).run()
    assert cluster.stored[name_of(cluster.volume_of(cluster.claim))] == cluster.acknowledged


def test_new_pods_of_a_cron_job_are_no_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    def observe() -> Observed:
        clock.monotonic.return_value += 300
        assert clock.monotonic() < 86400, "the command still waits after a day"
        pod = deepcopy(cluster.objects["app"])
        merge(pod, {"metadata": {"name": f"report-{clock.monotonic()}"}, "status": {"phase": "Succeeded"}})
        return replace(cluster.observe(), pods=[from_manifest(Pod, pod)])

    cluster = in_service()
    Command(cluster, replace(MOVE, offline=True)).run(1)
    clock = Mock(monotonic=Mock(return_value=0))
    monkeypatch.setattr("curve_kubectl.migrate.migrator.time", clock)
    migrator = Migrator(Mock(), MOVE, {}, Mock(is_set=lambda: False))
    monkeypatch.setattr(migrator, "observe", observe)
    with pytest.raises(DeadlineExceeded, match=r"no progress for 900 seconds.*report-"):
        migrator.run(900)


def test_source_that_is_being_deleted_stays_with_its_claim() -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(15)
    cluster.delete("old")
    cluster.delete("app")
    with pytest.raises(FailedPrecondition, match="pv/old is being deleted"):
        Command(cluster, MOVE).run()
    cancellation = Command(cluster, BACK)
    cancellation.run(until=lambda: not find_migration(cluster.observe().labelled))
    assert policy_of(cluster.volume_of(cluster.claim)) == "Retain"


def node(name: str = "n2", **fields: Any) -> Node:
    return from_manifest(Node, {"metadata": {"name": name, "labels": {"name": name}}, **fields})


def running(namespace: str, name: str) -> KubeObject:
    return KubeObject(ObjectMeta(name=name, namespace=namespace, uid="deleted"))


def on(*names: str) -> Object:
    term = {"matchExpressions": [{"key": "name", "operator": "In", "values": names}]}
    return {"required": {"nodeSelectorTerms": [term]}}


@pytest.mark.parametrize("kind", ["hostPath", "local"])
def test_directory_whose_affinity_allows_several_nodes_is_copied_only_on_that_of_the_application(kind: str) -> None:
    def plan_pod() -> Any:
        return Command(cluster, replace(MOVE, offline=True)).choose().planned[-1]["spec"]

    cluster = Kubernetes()
    cluster.update("old", spec={kind: {"path": "/data"}, "nodeAffinity": on("n1", "absent")})
    assert "--require-files" not in plan_pod()["containers"][0]["command"]
    cluster.update("old", spec={"nodeAffinity": on("n1", "n2")})
    with pytest.raises(CurveError, match="Name the node"):
        plan_pod()
    cluster.start_application()
    cluster.settle()
    assert "n1" in str(plan_pod()["affinity"]) and "--require-files" in plan_pod()["containers"][0]["command"]


def test_directory_is_not_copied_on_a_named_node_while_the_application_uses_that_of_another() -> None:
    cluster = Kubernetes()
    cluster.update("old", spec={"hostPath": {"path": "/data"}})
    cluster.start_application()
    cluster.settle()
    with pytest.raises(CurveError, match=r"on the node n2.*on n1"):
        Command(cluster, replace(MOVE, node="n2")).choose()
    assert Command(cluster, replace(MOVE, node="n1")).choose().action == "patch"


HOLDERS = {
    "does not say which pods it runs: timeout.*kubectl taint node n2": NodeReport(node(), error="timeout"),
    "still runs these deleted pods: app": NodeReport(node(), [running("shop", "app")]),
    "still reports the volume as in use": NodeReport(node(status={"volumesInUse": ["kubernetes.io/csi/other^old"]})),
}


@pytest.mark.parametrize("cause", HOLDERS)
@pytest.mark.parametrize("is_seen", [True, False])
def test_writer_that_outlives_its_pod_delays_the_last_pass(cause: str, is_seen: bool) -> None:
    cluster = in_service()
    command = Command(cluster, MOVE)
    command.run(15 * is_seen)
    del cluster.objects["app"]
    cluster.nodes = [HOLDERS[cause]]
    assert not command.run()
    assert re.search(cause, command.choose().warning)
    cluster.stored["old"] = cluster.acknowledged = cluster.acknowledged + 1
    cluster.nodes = [NodeReport(node(), [running("bank", "app"), running(MOVE.curve_namespace, "other")])]
    assert command.run()
    cluster.assert_intact("block", volumes=2)


def test_first_pass_does_not_give_the_files_selinux_categories_that_the_application_lacks() -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(15)
    (container,) = cluster.objects[find_migration(cluster.observe().labelled)[1].pod]["spec"]["containers"]
    assert container["securityContext"]["seLinuxOptions"]["level"] == "s0"


def test_first_pass_outlasts_a_pod_that_was_deleted_by_force() -> None:
    cluster = in_service()
    command = Command(cluster, MOVE)
    command.run(15)
    pod = find_migration(cluster.observe().labelled)[1].pod
    del cluster.objects["app"]
    cluster.nodes = [NodeReport(node("n1"), [running("shop", "app")])]
    assert not command.run(5)
    assert pod in cluster.objects and not find_migration(cluster.observe().labelled)[1].has_watched_stop
    cluster.nodes = []
    command.run(until=lambda: command.choose().message == "creating the pod that copies")
    assert TRUST_OPTION in command.choose().subject["spec"]["containers"][0]["command"]


@pytest.mark.parametrize("cause", HOLDERS)
def test_application_is_not_stopped_while_another_node_would_delay_the_last_pass(cause: str) -> None:
    def choose() -> Step:
        return choose_step(MOVE, cluster.observe(), is_new_command=False, until_ready=True)

    cluster = in_service()
    Command(cluster, MOVE).run(15)
    own = node("n1", status={"volumesInUse": ["kubernetes.io/csi/other^old"]})
    cluster.nodes = [NodeReport(own, cluster.observe().pods)]
    assert choose().action == "ready"
    cluster.nodes.append(HOLDERS[cause])
    assert re.search(cause, choose().warning)


@pytest.mark.parametrize("cancels", [False, True])
@pytest.mark.parametrize("steps", range(0, 32, 2))
def test_migration_with_a_first_pass_can_be_repeated_or_cancelled_after_any_step(steps: int, cancels: bool) -> None:
    cluster = in_service()
    Command(cluster, MOVE).run(min(steps, 12))
    if steps > 12 or not cancels:
        cluster.delete("app")
    Command(cluster, MOVE).run(steps - 12)
    found = find_migration(cluster.observe().labelled)
    is_moved = not cancels or bool(found[1].destination if found else cluster.claim["spec"]["volumeName"] != "old")
    assert Command(cluster, replace(MOVE, to_class="", cancel=True) if cancels else MOVE).run()
    cluster.assert_intact("block" if is_moved else "other", volumes=1 + is_moved)


def test_application_that_starts_again_just_before_the_last_pass_loses_no_write() -> None:
    cluster = in_service()
    command = Command(cluster, MOVE)
    command.run(15)
    del cluster.objects["app"]
    taking = command.choose()
    cluster.start_application()
    cluster.settle()
    cluster.take(taking)
    assert not command.run(20)
    del cluster.objects["app"]
    cluster.start_application()
    cluster.settle()
    assert phase_of(cluster.objects.pop("app")) == "Pending"
    assert command.run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize(
    ("options", "spec"),
    [
        ({"offline": True}, {}),
        ({"node": "n2"}, {}),
        ({}, {"accessModes": ["ReadWriteOncePod"]}),
        ({}, {"volumeMode": "Block"}),
        ({}, {"csi": None, "iscsi": {}}),
        ({}, {"csi": None, "local": {"path": "/dev/sdb"}}),
    ],
)
def test_source_that_allows_no_first_pass_is_not_mounted_until_its_pods_stop(options: Object, spec: Object) -> None:
    cluster = in_service()
    cluster.update("old", spec=spec)
    command = Command(cluster, replace(MOVE, **options))
    assert not command.run(10) and not cluster.observe().temporary
    cluster.delete("app")
    assert command.run()
    cluster.assert_intact("block", volumes=2)


DEVICES = {
    "unattached": ({}, ["n1", "n2"]),
    "before a second node joins": ({}, ["n1"]),
    "static with two modes": ({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}, ["n1", "n2"]),
    "iscsi with two modes": (
        {"csi": None, "iscsi": {}, "accessModes": ["ReadWriteOnce", "ReadWriteMany"]},
        ["n1", "n2"],
    ),
    "flexVolume": ({"csi": None, "flexVolume": {"driver": "example.com/iscsi"}}, ["n1", "n2"]),
    "SAN": ({"csi": None, "local": {"path": "/dev/mapper/lun"}, "nodeAffinity": on("n1", "n2")}, ["n1", "n2"]),
}
"""Devices that nothing keeps two nodes from mounting, each with the nodes that exist when its migration begins."""


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("waits_for_consumer", [False, True])
@pytest.mark.parametrize("steps", range(7))
def test_unguarded_source_is_never_mounted_while_the_application_can_start(
    steps: int, waits_for_consumer: bool, device: str
) -> None:
    def check() -> None:
        readers = [each for each in cluster.of_kind("Pod") if "old" in each["status"].get("mounted", ())]
        is_usable = cluster.objects["old"]["spec"]["claimRef"]["name"] == "data"
        assert not is_usable or all(name_of(each) == "app" for each in readers)

    cluster = in_service()
    spec, cluster.node_names = DEVICES[device]
    cluster.update("old", spec=spec)
    cluster.attaches = False
    cluster.waits_for_consumer = waits_for_consumer
    Command(cluster, MOVE).run(15, until=check)
    del cluster.objects["app"]
    Command(cluster, MOVE).run(steps, until=check)
    cancellation = Command(cluster, replace(MOVE, to_class="", cancel=True))
    # A deleted pod takes its time to end.
    for _ in range(6):
        cluster.take(cancellation.choose())
    assert cancellation.run(until=check)
    check()
    cluster.assert_intact(
        cluster.claim["spec"]["storageClassName"], volumes=1 + (cluster.claim["spec"]["volumeName"] != "old")
    )


def test_unguarded_source_is_not_mounted_while_a_pod_that_was_deleted_by_force_still_runs() -> None:
    def is_mounted() -> bool:
        return any("old" in each["status"].get("mounted", ()) for each in cluster.of_kind("Pod"))

    cluster = in_service()
    cluster.attaches = False
    cluster.waits_for_consumer = True
    command = Command(cluster, MOVE)
    command.run(5)
    del cluster.objects["app"]
    cluster.nodes = [NodeReport(node("n1"), [running("shop", "app")])]
    assert not command.run(until=is_mounted) and not is_mounted()
    cluster.nodes = []
    assert command.run()
    cluster.assert_intact("block", volumes=2)


@pytest.mark.parametrize("is_ready", [False, True])
def test_cancellation_that_waits_for_a_pod_on_a_dead_node_names_the_remedy(is_ready: bool) -> None:
    cluster = Kubernetes()
    cluster.update("old", spec={"csi": {"driver": "other", "volumeHandle": "old"}})
    cluster.attaches = False
    Command(cluster, MOVE).run(until=lambda: any(name_of(each).endswith("-copy") for each in cluster.of_kind("Pod")))
    (pod,) = cluster.of_kind("Pod")
    cluster.update(name_of(pod), spec={"nodeName": "n2"})
    kubectl = Mock()
    status = {"conditions": [{"type": "Ready", "status": "True" if is_ready else "Unknown"}]}
    kubectl.in_namespace().get.return_value = node(status=status)
    migrator = Migrator(kubectl, replace(MOVE, to_class="", cancel=True), {})
    for _ in range(5):
        cluster.take(step := migrator.choose(cluster.observe()))
    assert name_of(pod) in step.message and ("kubectl taint node n2" in step.warning) != is_ready


def test_files_that_do_not_fit_get_one_larger_volume_while_the_claim_keeps_its_request() -> None:
    cluster = Kubernetes()
    cluster.needed_size = "1344Mi"
    assert Command(cluster, MOVE).run()
    cluster.assert_intact("block", volumes=2)
    assert cluster.claim["spec"]["resources"] == {"requests": {"storage": "1Gi"}}
    for request, needed in ((MOVE, "2Gi"), (replace(MOVE, size="1100Mi"), "1344Mi")):
        cluster = Kubernetes()
        cluster.needed_size = needed
        with pytest.raises(FailedPrecondition, match="too small"):
            Command(cluster, request).run()


def test_user_is_not_told_to_power_off_a_ready_node_whose_kubelet_refuses_to_answer() -> None:
    cluster = in_service()
    del cluster.objects["app"]
    ready = node(status={"conditions": [{"type": "Ready", "status": "True"}]})
    cluster.nodes = [NodeReport(ready, error="Debug endpoints are disabled. (HTTP 405)")]
    command = Command(cluster, MOVE)
    assert not command.run()
    warning = command.choose().warning
    assert "enableDebuggingHandlers" in warning and "power it off" not in warning
