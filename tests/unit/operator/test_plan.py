"""Tests for reconcile plans: creation order, rollout gates, pool creation and drift repair."""

from dataclasses import replace
from typing import Any

import pytest

from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.model.actions import CreatePool, Delete, SetFinalizers
from curve_operator.model.observed import NO_MDS, PoolView
from curve_storage.model.feature_level import LEVEL
from tests.unit.operator.plan_view import applied


def test_objects_are_created_in_order_and_plan_becomes_empty(world: Any) -> None:
    first = world.step()
    assert any(isinstance(action, SetFinalizers) for action in first.actions)
    assert applied(first)[:3] == ["demo-etcd-a", "demo-etcd-b", "demo-etcd-c"]
    # The chunkservers are created immediately, so that they can prepare their disks while etcd starts.
    assert len(world.chunkservers()) == 3
    assert "demo-mds" not in applied(first)
    assert any("etcd to have a quorum" in sentence for sentence in first.waiting)
    assert all(action.reason for action in first.actions)

    world.run("demo-etcd-a")
    assert "demo-mds" not in applied(world.step())
    # Two of three members form a quorum.
    world.run("demo-etcd-b")
    assert applied(world.step()) == ["demo-mds"]

    world.run_all()
    world.register()
    plan = world.step()
    assert [action for action in plan.actions if isinstance(action, CreatePool)]
    world.register(pool=True)
    assert world.step().actions == []
    assert world.status().phase == "Creating"
    world.run("demo-snapshotclone")
    assert world.step().actions == []
    assert world.status().phase == "Ready"
    assert world.status().health == "Healthy"
    assert world.plan().waiting == []


def test_first_reconciles_create_all_certificate_and_keyring_secrets(world: Any) -> None:
    for _ in range(3):
        world.step()
    found = {name for kind, name in world.objects if kind == "Secret"}
    wanted = {
        "ca",
        "etcd-ca",
        "etcd-client-tls",
        "etcd-tls",
        "mds-tls",
        "chunkserver-tls",
        "snapshotclone-tls",
        "admin-tls",
        "client-tls",
        "keyring",
    }
    assert found == {f"demo-{name}" for name in wanted}


def test_external_etcd_creates_no_etcd_objects(make_world: Any) -> None:
    spec = {
        "etcd": {"endpoints": ["https://e1:2379"], "tlsSecretName": "etcd-client"},
        "storage": {"nodeSelector": {}, "directories": [{"path": "/d"}]},
    }
    world = make_world(spec)
    world.step()
    assert not [name for _, name in world.objects if "etcd" in name]
    config = world.objects["ConfigMap", "demo-mds"]["data"]["mds.yaml"]
    assert "https://e1:2379" in config and "/curve/curve/demo/" in config and "/etc/curve-etcd-tls/ca.crt" in config
    volumes = world.objects["StatefulSet", "demo-mds"]["spec"]["template"]["spec"]["volumes"]
    assert {"secretName": "etcd-client", "defaultMode": 0o440} in [volume.get("secret") for volume in volumes]


def test_invalid_spec_changes_no_running_workload(world: Any) -> None:
    world.settle()
    before = {key: item["spec"] for key, item in world.objects.items() if "spec" in item}
    world.resource["spec"] = {**world.resource["spec"], "mds": {"port": 5, "httpPort": 5}}
    plan = world.step()
    assert plan.actions == []
    assert {key: item["spec"] for key, item in world.objects.items() if "spec" in item} == before
    assert world.status().phase == "Failed"
    assert "give two ports" in world.status().message


@pytest.mark.parametrize("state", ["paused", "invalid"])
def test_certificates_are_renewed_even_when_cluster_is_paused_or_invalid(world: Any, state: str) -> None:
    world.settle()
    if state == "paused":
        world.resource["metadata"]["annotations"] = {names.ANNOTATION_PAUSE: "true"}
    else:
        world.resource["spec"] = {**world.resource["spec"], "mds": {"port": 5, "httpPort": 5}}
    world.later(days=300)
    renewed = {action.secret for action in world.step().actions}
    roles = ("etcd", "etcd-client", "mds", "chunkserver", "snapshotclone", "admin")
    assert renewed == {f"demo-{role}-tls" for role in roles}
    assert world.step().actions == []
    assert ("paused" in world.status().message) == (state == "paused")


@pytest.mark.parametrize("reachable", [True, False])
def test_operator_below_the_feature_level_replaces_no_daemon(world: Any, reachable: bool) -> None:
    world.settle()
    world.register(pool=True, level=LEVEL + 1)
    world.step()
    world.resource["spec"] = {**world.resource["spec"], "image": "curve:previous"}
    if not reachable:
        world.mds = NO_MDS
    assert world.step().actions == []
    assert world.status().phase == "Failed" and f"at feature level {LEVEL + 1}" in world.status().message

    world.register(pool=True, level=LEVEL)
    world.step()
    assert applied(world.plan())


def test_paused_cluster_gets_no_actions(world: Any) -> None:
    world.settle()
    world.resource["metadata"]["annotations"] = {names.ANNOTATION_PAUSE: "true"}
    world.objects.pop(("Service", "demo-mds"))
    assert world.plan().actions == []
    del world.resource["metadata"]["annotations"]
    assert applied(world.plan(), "Service") == ["demo-mds"]


@pytest.mark.parametrize(
    ("key", "path", "value"),
    [
        (("Service", "demo-mds"), ("spec", "ports"), []),
        (("StatefulSet", "demo-mds"), ("spec", "replicas"), 1),
        (("ConfigMap", "demo-client"), ("data", "client.yaml"), "mds: []"),
        (("PodDisruptionBudget", "demo-mds"), ("spec", "maxUnavailable"), 3),
    ],
)
def test_manual_changes_are_reverted(world: Any, key: Any, path: Any, value: Any) -> None:
    world.settle()
    node = world.objects[key]
    for part in path[:-1]:
        node = node[part]
    node[path[-1]] = value
    plan = world.step()
    assert [action.manifest["metadata"]["name"] for action in plan.actions] == [key[1]]
    assert ".".join(path)[:6] in plan.actions[0].reason
    world.run_all()
    world.register(pool=True)
    assert world.step().actions == []


def test_recreated_cluster_gets_new_etcd_token(world: Any) -> None:
    """A running etcd keeps its token, because a member without data needs it."""

    def tokens() -> set[str]:
        members = [world.objects["StatefulSet", f"demo-etcd-{letter}"] for letter in "abc"]
        commands = [item["spec"]["template"]["spec"]["containers"][0]["command"] for item in members]
        return {flag for command in commands for flag in command if "cluster-token" in flag}

    world.settle()
    assert tokens() == {"--initial-cluster-token=curve-demo-uid-1"}
    # Change the UID to show when the token is derived from it.
    world.resource["metadata"]["uid"] = "uid-2"
    del world.objects["StatefulSet", "demo-etcd-b"]
    world.step()
    assert tokens() == {"--initial-cluster-token=curve-demo-uid-1"}
    for letter in "abc":
        del world.objects["StatefulSet", f"demo-etcd-{letter}"]
    world.step()
    assert tokens() == {"--initial-cluster-token=curve-demo-uid-2"}


def test_deleted_statefulset_is_recreated(world: Any) -> None:
    world.settle()
    name = world.chunkservers()[1]
    del world.objects["StatefulSet", name]
    assert applied(world.step()) == [name]


class TestRollout:
    def test_rollout_restarts_one_failure_domain_at_a_time_in_component_order(self, world: Any) -> None:
        world.settle()
        world.resource["spec"] = {**world.resource["spec"], "image": "curve:next"}
        order: list[str] = []
        for _ in range(12):
            plan = world.step()
            changed = applied(plan)
            assert len(changed) <= 1, "two daemons at once"
            if changed:
                assert world.status().phase == "Updating"
            order += changed
            for name in changed:
                world.run(name, ready=False)
                # The snapshotclone service holds no replicas, so it follows the last of them at once.
                following = ["demo-snapshotclone"] if name == world.chunkservers()[-1] else []
                assert applied(world.step()) == following, "nothing else may restart while one is down"
                for each in (name, *following):
                    world.run(each)
            world.register(pool=True)
            if changed and changed[0] in world.chunkservers()[:2]:
                waiting = world.step().waiting
                assert any("catch up first" in sentence for sentence in waiting), waiting
            world.later(seconds=15)
        assert order == ["demo-mds", *world.chunkservers()]
        assert world.step().actions == []
        assert world.status().phase == "Ready"

    def test_unhealthy_copysets_block_rollout_and_are_reported(self, world: Any) -> None:
        world.settle()
        world.resource["spec"] = {
            **world.resource["spec"],
            "storage": {**SPEC["storage"], "config": {"open_chunks": "99"}},
        }
        world.register(pool=True, copysets_healthy=23, health="degraded", reasons=("copyset 7 lacks a member",))
        plan = world.step()
        assert applied(plan) == []
        assert any("1 of 24 copysets" in sentence for sentence in plan.waiting)
        world.register(pool=True)
        assert len(applied(world.step())) == 1

    def test_rebuild_rate_reaches_the_chunkservers(self, world: Any) -> None:
        storage = {**SPEC["storage"], "rebuildBytesPerSecond": "1Gi"}
        world.resource["spec"] = {**world.resource["spec"], "storage": storage}
        world.settle()
        config = world.observed().configuration(world.chunkservers()[0], "chunkserver")
        assert config["rebuild_bytes_per_second"] == 1 << 30

    def test_each_process_of_a_disk_gets_a_port_and_resources(self, world: Any) -> None:
        world.resource["spec"] = {**world.resource["spec"], "storage": {**SPEC["storage"], "processesPerDisk": 5}}
        world.settle()
        name = world.chunkservers()[0]
        objects = world.observed().objects
        assert world.observed().configuration(name, "chunkserver")["processes"] == 5
        (live,) = [each for each in objects.of_kind(StatefulSet) if each.name == name]
        (container,) = objects.manifest_of(live)["spec"]["template"]["spec"]["containers"]
        assert [each["containerPort"] for each in container["ports"]] == [8200, 8202, 8203, 8204, 8205, 8201]
        assert container["resources"] == {"requests": {"cpu": "500m", "memory": "1040Mi"}}

    def test_unreachable_mds_blocks_rollout(self, world: Any) -> None:
        world.settle()
        world.resource["spec"] = {
            **world.resource["spec"],
            "storage": {**SPEC["storage"], "config": {"open_chunks": "99"}},
        }
        world.mds = replace(NO_MDS, error="connection refused")
        assert applied(world.step()) == []
        assert world.status().health == "Unavailable"

    def test_broken_daemon_is_updated_immediately(self, world: Any) -> None:
        world.settle()
        name = world.chunkservers()[2]
        world.run(name, ready=False)
        world.register(pool=True, copysets_healthy=20, health="degraded")
        world.resource["spec"] = {
            **world.resource["spec"],
            "storage": {**SPEC["storage"], "config": {"open_chunks": "99"}},
        }
        assert applied(world.step()) == [name]

    def test_never_ready_pod_is_deleted_to_apply_new_template(self, world: Any) -> None:
        """A StatefulSet does not update a pod until it is ready."""
        world.settle()
        broken = ["demo-etcd-b", world.chunkservers()[2]]
        for name in broken:
            world.run(name, ready=False)
        assert [each.manifest["kind"] for each in world.step().actions] == ["PodDisruptionBudget"], "settings stay"
        for name in (*broken, world.chunkservers()[0]):
            world.objects["StatefulSet", name]["status"].update(updateRevision="s", updatedReplicas=0)
        deleted = [action for action in world.step().actions if isinstance(action, Delete)]
        assert [(action.kind, action.name) for action in deleted] == [("Pod", f"{name}-0") for name in broken]
        assert not world.step().actions

    @pytest.mark.parametrize("back", [False, True])
    def test_pods_on_unreachable_nodes_are_not_restarted_as_broken(self, world: Any, back: bool) -> None:
        """Kubernetes marks all pods of such a node as not ready, even for a few seconds after the node returns."""
        world.settle()
        world.nodes = [replace(node, ready=back, ready_since=world.now if back else None) for node in world.nodes]
        for kind, name in world.objects:
            if kind == "StatefulSet":
                world.run(name, ready=False)
        for pod in world.pods:
            pod["status"]["conditions"].append({"type": "ContainersReady", "status": str(back)})
        # These two were in the middle of a rollout when the nodes became unreachable.
        for name in ("demo-etcd-a", world.chunkservers()[0]):
            world.objects["StatefulSet", name]["status"].update(updateRevision="s", updatedReplicas=0)
        world.resource["spec"] = {**world.resource["spec"], "image": "curve:next", "etcd": {"image": "etcd:next"}}
        plan = world.step()
        assert [each.manifest["kind"] for each in plan.actions] == ["PodDisruptionBudget", "ConfigMap"]
        assert any("whether demo-etcd-" in sentence for sentence in plan.waiting), plan.waiting

    def test_pod_with_stale_not_ready_status_is_updated(self, world: Any) -> None:
        """The node has been back for a while, but its kubelet never marks the pod as ready again."""
        world.settle()
        world.nodes = [replace(node, ready_since=world.now) for node in world.nodes]
        world.run("demo-etcd-b", ready=False)
        pod = next(pod for pod in world.pods if pod["owner"] == "demo-etcd-b")
        pod["status"]["conditions"].append({"type": "ContainersReady", "status": "True"})
        world.resource["spec"] = {**world.resource["spec"], "etcd": {"image": "etcd:next"}}
        assert applied(world.step()) == []
        world.later(minutes=2)
        assert applied(world.step()) == ["demo-etcd-b"]

    def test_one_unreachable_node_does_not_block_fixing_mds(self, world: Any) -> None:
        world.settle()
        world.run("demo-mds", ready=False)
        for pod, node in zip([pod for pod in world.pods if pod["owner"] == "demo-mds"], world.nodes, strict=True):
            pod["spec"]["nodeName"] = node.name
        world.mds = NO_MDS
        world.resource["spec"] = {**world.resource["spec"], "mds": {"config": {"trash_retention": "99"}}}
        nodes = world.nodes
        world.nodes = [replace(node, ready=False) for node in nodes]
        assert applied(world.step()) == []
        world.nodes = [replace(nodes[0], ready=False), *nodes[1:]]
        assert applied(world.step()) == ["demo-mds"]

    def test_single_chunkserver_failing_probes_is_updated_immediately(self, world: Any) -> None:
        """A bad setting slows it down, so its copysets cannot become healthy before the update."""
        world.settle()
        name = world.chunkservers()[2]
        world.objects["StatefulSet", name]["status"]["readyReplicas"] = 0
        world.register(pool=True, copysets_healthy=20, health="degraded")
        world.resource["spec"] = {**world.resource["spec"], "storage": {**SPEC["storage"], "config": {"a": "1"}}}
        assert applied(world.step()) == [name]

    def test_only_chunkserver_with_failing_probe_restarts_while_copysets_are_healthy(self, world: Any) -> None:
        world.settle()
        name = world.chunkservers()[2]
        world.objects["StatefulSet", name]["status"]["readyReplicas"] = 0
        world.resource["spec"] = {**world.resource["spec"], "storage": {**SPEC["storage"], "config": {"a": "1"}}}
        assert applied(world.step()) == [name]

    def test_all_broken_disks_of_one_node_are_updated_together(self, make_world: Any) -> None:
        """They received a bad setting together, so their copysets cannot become healthy before the update."""
        storage = {"nodeSelector": {}, "directories": [{"path": f"/d{disk}", "size": "4Gi"} for disk in (0, 1)]}
        world = make_world({"storage": storage})
        world.settle()
        names = world.chunkservers()[:2]
        for name in names:
            world.objects["StatefulSet", name]["status"]["readyReplicas"] = 0
        world.register(pool=True, copysets_healthy=12, health="degraded")
        world.resource["spec"] = {**world.resource["spec"], "storage": {**storage, "config": {"a": "1"}}}
        assert applied(world.step()) == names

    def test_pods_with_stale_not_ready_status_restart_one_at_a_time(self, world: Any) -> None:
        world.settle()
        world.nodes = [replace(node, ready_since=world.now) for node in world.nodes]
        for name in ("demo-etcd-a", "demo-etcd-b", "demo-etcd-c"):
            world.run(name, ready=False)
            pod = next(pod for pod in world.pods if pod["owner"] == name)
            pod["status"]["conditions"].append({"type": "ContainersReady", "status": "True"})
        world.later(minutes=2)
        world.resource["spec"] = {**world.resource["spec"], "etcd": {"image": "etcd:next"}}
        assert applied(world.step()) == ["demo-etcd-a"]

    def test_chunkservers_failing_only_probes_restart_one_at_a_time(self, world: Any) -> None:
        """This happens on busy nodes, where they still send heartbeats and serve volumes."""
        world.settle()
        for name in world.chunkservers():
            world.objects["StatefulSet", name]["status"]["readyReplicas"] = 0
        world.resource["spec"] = {**world.resource["spec"], "storage": {**SPEC["storage"], "config": {"a": "1"}}}
        assert applied(world.step()) == world.chunkservers()[:1]

    def test_pod_management_policy_is_stable(self, world: Any) -> None:
        """The policy is immutable, so changing it would stop a new version from updating the existing workloads."""
        world.settle()
        found = {name: item["spec"].get("podManagementPolicy") for (_, name), item in world.objects.items()
                 if item["kind"] == "StatefulSet"}  # fmt: skip
        assert found.pop("demo-mds") == found.pop("demo-snapshotclone") == "Parallel" and set(found.values()) == {None}

    def test_certificate_renewal_restarts_no_daemon(self, world: Any) -> None:
        world.settle()
        world.later(days=300)
        plan = world.step()
        assert plan.actions and not applied(plan)


SPEC = {"storage": {"nodeSelector": {}, "directories": [{"path": "/d0", "size": "4Gi"}]}}


class TestPool:
    def start(self, world: Any) -> None:
        for _ in range(4):
            world.step()
            world.run_all()

    def test_pool_creation_waits_for_every_chunkserver(self, world: Any) -> None:
        self.start(world)
        world.register(only=2)
        plan = world.step()
        assert not world.pools_made
        assert any("2 of 3 chunkservers registered" in sentence for sentence in plan.waiting)
        world.register()
        world.step()
        assert world.pools_made == [CreatePool("default", 3, 3, 0, 0, "3 chunkservers in 3 zones are registered")]

    def test_pool_is_created_with_available_chunkservers_after_timeout(self, make_world: Any) -> None:
        world = make_world(SPEC, nodes=4)
        self.start(world)
        world.register(only=3)
        world.step()
        assert not world.pools_made
        world.later(minutes=11)
        world.step()
        assert len(world.pools_made) == 1

    def test_too_few_chunkservers_is_reported_with_remedy(self, make_world: Any) -> None:
        world = make_world(SPEC, nodes=2)
        self.start(world)
        world.register()
        plan = world.step()
        assert not world.pools_made
        assert any("add disks or nodes" in sentence for sentence in plan.waiting)
        world.resource["spec"] = {"storage": {**SPEC["storage"], "pools": [{"name": "default", "replicas": 1}]}}
        world.step()
        assert [(pool.replicas, pool.zones) for pool in world.pools_made] == [(1, 1)], "the advice does not help"

    def test_pool_copyset_count_is_taken_from_spec(self, make_world: Any) -> None:
        world = make_world({"storage": {**SPEC["storage"], "pools": [{"name": "default", "copysets": 100}]}})
        self.start(world)
        world.register()
        world.step()
        assert world.pools_made[0].copysets == 100

    def test_pool_is_never_created_twice(self, world: Any) -> None:
        world.settle()
        world.register(pools=(PoolView("default", 3, 24, 3, 1, 1),), copysets=24, copysets_healthy=3)
        assert not [action for action in world.plan().actions if isinstance(action, CreatePool)]
