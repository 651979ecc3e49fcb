"""Tests for chunkservers and metaservers that store their data on PersistentVolumeClaims."""

from dataclasses import replace
from typing import Any

import pytest
import yaml

from curve_operator import names
from curve_operator.controllers.cluster.path_conflicts import path_claims
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.model.observed import NO_MDS
from curve_operator.model.placement import OS_LABEL, ZONE_LABEL
from tests.unit.operator import test_metaservers
from tests.unit.operator.plan_view import applied
from tests.unit.operator.test_budgets import budget, cordon
from tests.unit.operator.test_scale_in import ALL, join, rounds, said, serving
from tests.unit.operator.test_scale_in import spec as on_nodes

ZONES = ["a", "b", "c"]
SET = {"name": "ssd", "storageClassName": "fast", "size": "100Gi"}
IN_ZONES = {"volumeClaimSets": [{**SET, "zones": ZONES}]}
METASERVERS = [names.claim_metaserver_name("demo", "ssd", zone, 0) for zone in ZONES]


def spec(**changes: Any) -> dict[str, Any]:
    return {"nodes": ALL[:3], "storage": {"volumeClaimSets": [{**SET, "zones": ZONES, **changes}]}}


def name(zone: str, index: int = 0) -> str:
    return names.claim_chunkserver_name("demo", "ssd", zone, index)


def pod_spec(world: Any, daemon: str) -> Any:
    return world.objects["StatefulSet", daemon]["spec"]["template"]["spec"]


def move(world: Any, daemon: str, node: str, *, ready: bool = True) -> None:
    """Replace the daemon's pod with one on `node`, or with an unscheduled one if `node` is empty."""
    world.run(daemon, ready)
    world.pods[-1]["spec"]["nodeName"] = node


@pytest.fixture
def four(make_world: Any) -> Any:
    """A cluster with the IDs 1 and 2 in zone a, 3 in zone b and 4 in zone c."""
    return serving(make_world(spec(count=4)))


def test_each_chunkserver_gets_a_claim_and_stays_in_its_zone(four: Any) -> None:
    assert four.chunkservers() == [name("a"), name("a", 1), name("b"), name("c")]
    for daemon, zone in zip(four.chunkservers(), "aabc", strict=True):
        (claim,) = four.objects["StatefulSet", daemon]["spec"]["volumeClaimTemplates"]
        assert (claim["spec"]["storageClassName"], claim["spec"]["resources"]["requests"]) == (
            "fast",
            {"storage": "100Gi"},
        )
        pod = pod_spec(four, daemon)
        assert pod["nodeSelector"] == {OS_LABEL: "linux", ZONE_LABEL: zone} and "matchFields" not in str(
            pod["affinity"]
        )
        assert [volume["name"] for volume in pod["volumes"]] == ["tmp", "config"]
        config = yaml.safe_load(four.objects["ConfigMap", daemon]["data"]["chunkserver.yaml"])
        assert (config["zone"], config["server"], config["chunk_files"]) == (zone, daemon, {"size": "90%"})
    assert four.step().actions == [] and four.status().health == "Healthy"
    assert four.status().waiting_for == []
    assert all(claim.node for claim in path_claims(four.settings, four.observed()))


def test_chunkservers_without_zones_never_share_a_node(make_world: Any) -> None:
    world = serving(make_world({"etcd": {"volumeClaim": {}}, "storage": {"volumeClaimSets": [SET]}}))
    assert len({disk.zone for disk in world.status().disks}) == 3 and world.status().phase == "Ready"
    first, *others = world.chunkservers()
    (term,) = pod_spec(world, first)["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    for other in others:
        labels = world.objects["StatefulSet", other]["spec"]["template"]["metadata"]["labels"]
        assert term["labelSelector"]["matchLabels"].items() <= labels.items()


def test_chunkserver_keeps_its_identity_on_another_node(four: Any) -> None:
    before = four.status().disks
    four.nodes.append(replace(four.nodes[0], name="new"))
    move(four, name("b"), "new")
    four.change(3, address=f"{four.pods[-1]['status']['podIP']}:8200")
    assert rounds(four) == [] and four.step().actions == []
    assert four.status().disks == before


def test_claim_is_deleted_only_after_retirement(four: Any) -> None:
    leaving = name("a", 1)
    four.resource["spec"] = spec(count=3)
    assert four.step().actions == [], "neither drained at once, nor restarted"
    assert rounds(four) == [(2, "draining")]
    assert f"PersistentVolumeClaim data-{leaving}-0: daemon ID 2 is draining" in said(four)
    four.change(2, copysets=0)
    assert rounds(four) == []
    four.retire(2)
    known = four.mds
    four.mds = NO_MDS
    assert rounds(four) == []
    four.mds = known
    assert rounds(four) == [
        (f"data-{leaving}-0", "PersistentVolumeClaim"),
        (leaving, "ConfigMap"),
        (leaving, "StatefulSet"),
    ]


def test_last_chunkserver_of_a_zone_is_not_drained(four: Any) -> None:
    four.resource["spec"] = spec(count=2)
    assert rounds(four) == [] and "needs 3 disks in 3 zones" in said(four)


def test_claim_of_a_chunkserver_that_never_registered_is_kept(four: Any) -> None:
    four.resource["spec"] = spec(count=5)
    assert applied(four.step()) == [name("b", 1)]
    four.resource["spec"] = spec(count=4)
    assert rounds(four) == [(name("b", 1), "ConfigMap"), (name("b", 1), "StatefulSet")]


def test_update_restarts_one_chunkserver_and_keeps_its_claim_template(four: Any) -> None:
    four.resource["spec"] = spec(count=4, size="1Ti")
    assert four.step().actions == []
    four.resource["spec"]["storage"]["resources"] = {"requests": {"memory": "1Gi"}}
    (restarted,) = applied(four.step())
    (claim,) = four.objects["StatefulSet", restarted]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"] == {"storage": "100Gi"}
    assert applied(four.step()) == []


def test_disks_of_nodes_are_drained_once_the_claims_can_take_their_data(make_world: Any) -> None:
    world = serving(make_world(on_nodes(ALL[:3])))
    world.resource["spec"] = spec()
    assert rounds(world) == []
    for number, zone in enumerate(ZONES, 4):
        join(world, name(zone), number)
    assert rounds(world) == [(1, "draining"), (2, "draining"), (3, "draining")]


@pytest.mark.parametrize("etcd_first", [False, True])
def test_node_drain_finishes_although_the_evicted_chunkserver_finds_no_node(four: Any, etcd_first: bool) -> None:
    for daemon, node in zip(four.chunkservers(), ("n0", "n0", "n1", "n2"), strict=True):
        next(pod for pod in four.pods if pod["owner"] == daemon)["spec"]["nodeName"] = node
    assert budget(four, "demo") == (1, [])
    cordon(four, "n1")
    if etcd_first:
        cordon(four, "n0", "n1")
        four.run("demo-etcd-b", ready=False)
        assert budget(four, "demo") == (0, [name("b"), "demo-etcd-b"])
    move(four, name("b"), "", ready=False)
    assert budget(four, "demo") == (0, [name("b"), "demo-etcd-b"])


def test_no_other_zone_may_be_evicted_while_a_chunkserver_moves(four: Any) -> None:
    """The fake cluster runs all four chunkservers on n0."""
    cordon(four, "n0")
    move(four, name("b"), "n1", ready=False)
    assert budget(four) == (0, [])


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"storage": spec()["storage"]}, "set etcd.volumeClaim"),
        ({"storage": spec()["storage"], "etcd": {"volumeClaim": {}}, "metaserver": {}}, "no nodes for metaservers"),
        ({**spec(), "storage": {**spec()["storage"], "nodeSelector": {}}}, "cannot be combined with storage nodes"),
        (
            {**spec(), "storage": {**spec()["storage"], "pools": [{"name": "default", "zones": 2}]}},
            "two replicas in one zone share a node",
        ),
        ({**spec(), "metaserver": {**IN_ZONES, "nodes": ["n0"]}}, "cannot be combined with host directories"),
        ({**spec(), "metaserver": {**IN_ZONES, "pool": {"zones": 2}}}, "two replicas in one zone share a node"),
        ({**spec(), "metaserver": {"volumeClaimSets": [{**SET, "count": 2}]}}, "the total count 2 is less"),
    ],
)
def test_unsafe_combination_is_reported(make_world: Any, given: Any, words: str) -> None:
    (problem,) = make_world(given).settings.problems
    assert words in problem


def test_claim_in_the_cluster_itself_stops_all_changes_until_it_is_removed_from_the_spec(four: Any) -> None:
    observed = replace(four.observed(), self_hosted_claims=frozenset({names.data_claim(name("a", 1))}))
    refused = ["the errors in spec to be corrected"]
    assert make_plan(four.settings, observed, four.now)[0].waiting == refused
    four.resource["spec"] = spec(count=3)
    assert make_plan(four.settings, observed, four.now)[0].waiting != refused


def test_cluster_with_metaservers_on_claims_uses_no_host_directory(make_world: Any) -> None:
    world = test_metaservers.start(
        make_world({"etcd": {"volumeClaim": {}}, "storage": IN_ZONES, "metaserver": IN_ZONES})
    )
    assert world.metaservers() == METASERVERS
    for daemon, zone in zip(METASERVERS, ZONES, strict=True):
        assert world.objects["StatefulSet", daemon]["spec"]["volumeClaimTemplates"]
        assert pod_spec(world, daemon)["nodeSelector"] == {OS_LABEL: "linux", ZONE_LABEL: zone}
        config = yaml.safe_load(world.objects["ConfigMap", daemon]["data"]["metaserver.yaml"])
        assert (config["zone"], config["server"]) == (zone, daemon) and "chunk_files" not in config
    assert world.step().actions == [] and world.status().phase == "Ready"
    assert path_claims(world.settings, world.observed()) == []


def test_metaservers_on_nodes_are_drained_once_those_on_claims_can_take_their_data(make_world: Any) -> None:
    world = test_metaservers.start(make_world(test_metaservers.SPEC))
    old = [each.id for each in world.status().metaservers]
    world.resource["spec"] = {**test_metaservers.SPEC, "metaserver": IN_ZONES}
    assert rounds(world) == []
    for number, daemon in enumerate(METASERVERS, 20):
        join(world, daemon, number)
        world.change(number, meta=True)
    assert rounds(world) == [(number, "draining") for number in old] != []


def with_metaservers(count: int = 3) -> dict[str, Any]:
    claim_sets = [{**SET, "zones": ZONES, "count": count}]
    return {"etcd": {"volumeClaim": {}}, "storage": IN_ZONES, "metaserver": {"volumeClaimSets": claim_sets}}


def test_metaservers_keep_their_identity_when_all_nodes_are_replaced(make_world: Any) -> None:
    world = test_metaservers.start(make_world(with_metaservers()))
    before = world.status().metaservers
    world.nodes[:] = [replace(node, name=f"new-{node.name}") for node in world.nodes]
    for number, daemon in enumerate(METASERVERS):
        move(world, daemon, world.nodes[number].name)
        world.change(before[number].id, address=f"{world.pods[-1]['status']['podIP']}:6800")
    assert rounds(world) == [] and world.status().metaservers == before


def test_claim_of_a_metaserver_is_deleted_only_after_retirement(make_world: Any) -> None:
    world = test_metaservers.start(make_world(with_metaservers(4)))
    leaving = names.claim_metaserver_name("demo", "ssd", "a", 1)
    (number,) = [each.id for each in world.status().metaservers if each.path == names.data_claim(leaving)]
    world.resource["spec"] = with_metaservers(3)
    assert rounds(world) == [(number, "draining")]
    world.change(number, copysets=0)
    assert rounds(world) == []
    world.retire(number)
    assert (names.data_claim(leaving), "PersistentVolumeClaim") in rounds(world)


def test_claim_of_a_metaserver_in_the_cluster_itself_is_refused(make_world: Any) -> None:
    world = test_metaservers.start(make_world(with_metaservers()))
    observed = replace(world.observed(), self_hosted_claims=frozenset({names.data_claim(METASERVERS[0])}))
    assert make_plan(world.settings, observed, world.now)[0].waiting == ["the errors in spec to be corrected"]
