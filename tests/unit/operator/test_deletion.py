"""Tests for cluster deletion: blockers, ordering and data wiping."""

from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.model.actions import ConfirmDeletion, Delete, Scale
from curve_operator.model.observed import NO_MDS
from curve_operator.status.events import transitions
from tests.unit.operator.plan_view import applied


class TestDeletion:
    def delete(self, world: Any) -> None:
        world.resource["metadata"]["deletionTimestamp"] = "2026-01-02T00:00:00Z"

    def released(self, world: Any) -> bool:
        return names.FINALIZER not in world.resource["metadata"]["finalizers"]

    def go_on(self, world: Any) -> None:
        """Run the reconciles that confirm the deletion, delete the objects and remove the finalizer."""
        for _ in range(3):
            world.step()

    def test_unused_cluster_is_deleted(self, world: Any) -> None:
        """Once deletion has begun, losing the MDS does not recreate anything."""
        world.settle()
        self.delete(world)
        assert [type(action) for action in world.step().actions] == [ConfirmDeletion]
        assert {type(action) for action in world.step().actions} == {Delete}
        assert not world.mds.known and not self.released(world)
        world.step()
        assert self.released(world) and not world.objects
        assert world.status().phase == "Deleting"

    def test_managed_objects_are_not_garbage_collected_with_resource(self, world: Any) -> None:
        """Foreground deletion would otherwise remove daemons and keys while the finalizer still holds the resource."""
        world.settle()
        assert not [key for key, item in world.objects.items() if item["metadata"].get("ownerReferences")]
        for item in world.objects.values():
            assert names.ARGOCD_ANNOTATIONS.items() <= item["metadata"]["annotations"].items()

    def test_volumes_block_deletion_and_cluster_keeps_running(self, world: Any) -> None:
        world.settle()
        self.delete(world)
        world.register(pool=True, volumes=2, volume_names=("/a", "/b"))
        world.objects.pop(("Service", "demo-mds"))
        plan = world.step()
        assert not self.released(world)
        assert applied(plan, "Service") == ["demo-mds"]
        message = next(item.message for item in world.status().conditions if item.type == "DeletionBlocked")
        assert "/a, /b" in message and f"{names.ANNOTATION_CONFIRM}=demo" in message
        assert world.status().message == "deletion is waiting: 2 volume(s) exist: /a, /b"

    def test_persistent_volumes_block_deletion(self, world: Any) -> None:
        world.settle()
        self.delete(world)
        world.volumes = ("pvc-1",)
        self.go_on(world)
        assert not self.released(world)
        world.volumes = ()
        self.go_on(world)
        assert self.released(world)

    def test_unreachable_mds_blocks_deletion_once_pool_exists(self, world: Any) -> None:
        world.settle()
        self.delete(world)
        world.mds = NO_MDS
        self.go_on(world)
        assert not self.released(world)
        world.resource["metadata"]["annotations"] = {names.ANNOTATION_CONFIRM: "demo"}
        self.go_on(world)
        assert self.released(world)

    def test_cluster_that_never_started_is_deleted(self, world: Any) -> None:
        world.step()
        self.delete(world)
        self.go_on(world)
        assert self.released(world)

    def test_invalid_cluster_is_deleted(self, make_world: Any) -> None:
        world = make_world({"storage": {}})
        world.step()
        self.delete(world)
        self.go_on(world)
        assert self.released(world)

    def test_wipe_stops_pods_then_removes_data_then_finalizer(self, world: Any) -> None:
        world.settle()
        world.resource["spec"] = {**world.resource["spec"], "cleanupConfirm": "Confirm"}
        world.register(pool=True, volumes=2)
        self.delete(world)
        plan = world.step()
        assert {type(action) for action in plan.actions} == {Scale}
        assert not self.released(world) and any("pods to terminate" in sentence for sentence in plan.waiting)
        world.pods = []
        jobs = applied(world.step(), "Job")
        assert len(jobs) == 3
        container = world.objects["Job", jobs[0]]["spec"]["template"]["spec"]["containers"][0]
        assert {"name": "ETCD_SERVICE", "value": "demo-etcd.curve.svc"} in container["env"]
        command = container["command"]
        assert command[:5] == ["curve-operator", "disk", "wipe", "--cluster", "uid-1"]
        assert not self.released(world)
        for number, job in enumerate(jobs):
            kind = "Failed" if number == 0 else "Complete"
            world.objects["Job", job]["status"] = {"conditions": [{"type": kind, "status": "True", "message": "m"}]}
        plan = world.step()
        assert [finding for finding in plan.conditions if finding.type == "DataRemoved" and not finding.ok]
        world.step()
        assert self.released(world)
        # Only the wipe Jobs remain. Kubernetes garbage-collects them together with the resource.
        assert {kind for kind, _ in world.objects} == {"Job"}

    def test_wipe_deletes_etcd_pvcs_before_objects_that_reference_them(self, make_world: Any) -> None:
        storage = {"nodeSelector": {}, "directories": [{"path": "/d0", "size": "4Gi"}]}
        world = make_world({"storage": storage, "etcd": {"volumeClaim": {}}, "cleanupConfirm": "Confirm"})
        world.settle()
        world.claims = ("data-demo-etcd-a-0", "data-demo-etcd-b-0")
        self.delete(world)
        world.step()
        assert len(world.claims) == 2, "the members run"
        world.pods = []
        world.nodes = []
        plan = world.step()
        assert world.claims == () and not self.released(world)
        assert {action.kind for action in plan.actions} == {"PersistentVolumeClaim"}
        self.go_on(world)
        assert self.released(world)

    def test_wipe_warns_about_nodes_whose_data_was_not_removed(self, world: Any) -> None:
        """The complete list is reported once, after the other nodes have finished."""
        world.settle()
        world.resource["spec"] = {**world.resource["spec"], "cleanupConfirm": "Confirm"}
        self.delete(world)
        world.nodes[1] = replace(world.nodes[1], ready=False)
        world.step()
        world.pods = []
        world.step()
        jobs = [item for (kind, _), item in world.objects.items() if kind == "Job"]
        assert len(jobs) == 2 and "DataRemoved" not in {item.type for item in world.status().conditions}
        for job in jobs:
            job["status"] = {"conditions": [{"type": "Complete", "status": "True"}]}
        before = world.status()
        world.step()
        events = {event.reason: event for event in transitions(before, world.status())}
        event = events["DataNotRemoved"]
        assert (
            event.type == "Warning"
            and "n1" in event.message
            and "/d0, /var/lib/curve/curve-demo/etcd-b" in event.message
        )
        world.step()
        assert self.released(world)

    def test_wipe_does_not_wait_for_dead_nodes(self, world: Any) -> None:
        world.settle()
        world.resource["spec"] = {**world.resource["spec"], "cleanupConfirm": "Confirm"}
        self.delete(world)
        world.nodes = [replace(node, ready=node.name != "n1") for node in world.nodes]
        world.pods = [pod for pod in world.pods if pod["spec"]["nodeName"] == "n1"]
        world.step()
        # The Jobs for the two live nodes already exist.
        assert len(applied(world.step(), "Job")) == 0
        assert len([name for kind, name in world.objects if kind == "Job"]) == 2

    def test_deletion_continues_after_operator_restart(self, world: Any) -> None:
        """The operator keeps no state between reconciles."""
        world.settle()
        world.resource["spec"] = {**world.resource["spec"], "cleanupConfirm": "Confirm"}
        self.delete(world)
        world.resource["status"] = {}
        world.step()
        world.pods = []
        world.resource["status"] = {}
        assert len(applied(world.step(), "Job")) == 3
