"""Tests for draining and deleting disks that are replaced or removed from the spec."""

from dataclasses import replace
from typing import Any

import pytest

from curve_operator import names
from curve_operator.model.actions import Delete, SetAdminState
from curve_operator.model.observed import NO_MDS, ChunkserverView
from curve_operator.model.placement import Node
from tests.unit.operator.plan_view import applied

DISK = {"path": "/d0", "size": "4Gi"}
ALL = ["n0", "n1", "n2", "n3"]
LAST = names.chunkserver_name("demo", "n3", "/d0")
"""The chunkserver on the last node. Its ID is 4."""
TiB = 1 << 40


def spec(nodes: list[str], **storage: Any) -> dict[str, Any]:
    return {"storage": {"nodes": [{"name": name} for name in nodes], "directories": [DISK], **storage}}


def serving(world: Any) -> Any:
    world.settle()
    for item in world.mds.chunkservers:
        world.change(item.id, capacity=2 * TiB, copysets=18)
    return world


@pytest.fixture
def four(make_world: Any) -> Any:
    return serving(make_world(spec(ALL), nodes=5))


def rounds(world: Any) -> list[tuple[Any, str]]:
    """Return the drain, activate, retire and delete actions, both now and after the grace period."""
    actions = world.step().actions
    world.later(minutes=6)
    actions += world.step().actions
    return [
        (each.name, each.kind) if isinstance(each, Delete) else (each.id, each.state)
        for each in actions
        if isinstance(each, Delete | SetAdminState)
    ]


def said(world: Any) -> str:
    return str(next(item.message for item in world.status().conditions if item.type == "DisksRemoved"))


def join(world: Any, name: str, number: int) -> None:
    """Start a chunkserver's pod and register it with ID `number`."""
    world.run(name)
    address = next(pod for pod in world.pods if pod["owner"] == name)["status"]["podIP"]
    zone = world.objects["StatefulSet", name]["metadata"]["annotations"][names.ANNOTATION_ZONE]
    view = ChunkserverView(number, f"{address}:8200", "", zone, "default", True, "normal", 100, capacity=9 * TiB)
    world.mds = replace(world.mds, chunkservers=(*world.mds.chunkservers, view))


def die(world: Any, name: str, number: int, *, lost: bool) -> None:
    world.run(name, ready=False)
    world.change(number, missed_heartbeats=True, online=not lost)


GONE = [(LAST, "ConfigMap"), (LAST, "StatefulSet")]


@pytest.mark.parametrize("ipv6", [False, True])
def test_removed_node_is_drained_and_deleted_after_retirement(make_world: Any, ipv6: bool) -> None:
    four = make_world(spec(ALL), nodes=5)
    four.ipv6 = ipv6
    assert [(disk.id, disk.state) for disk in serving(four).status().disks] == [(n, "Ready") for n in range(1, 5)]
    four.resource["spec"] = spec(ALL[:3])
    assert four.step().actions == [] and four.step().actions == [], "neither drained at once, nor restarted"
    assert rounds(four) == [(4, "draining")]
    assert "/d0 on n3: daemon ID 4 is draining, 18 copysets are left" in said(four)
    four.change(4, copysets=0)
    assert rounds(four) == []
    four.retire(4)
    assert rounds(four) == GONE
    assert [disk.node for disk in four.status().disks] == ALL[:3] and four.step().actions == []


@pytest.mark.parametrize("by_hand", [False, True])
def test_readded_disk_is_reactivated_unless_drained_manually(four: Any, by_hand: bool) -> None:
    four.change(4, draining=by_hand)
    four.resource["spec"] = spec(ALL[:3])
    rounds(four)
    four.resource["spec"] = spec(ALL)
    assert rounds(four) == ([] if by_hand else [(4, "active")])
    four.change(4, draining=True)
    assert rounds(four) == []


def test_readding_retired_disk_reports_remedy(four: Any) -> None:
    four.retire(4)
    assert rounds(four) == []
    assert "retired: empty the disk" in four.status().disks[3].message


@pytest.mark.parametrize(
    ("wanted", "words"),
    [
        (spec(ALL[:2]), "needs 3 disks in 3 zones, but only 2 in 2 would remain"),
        (spec([*ALL[:3], "m3"]), "the node m3, which does not exist"),
        (spec(ALL, directories=[{"path": "/same/by/a/link"}]), "same disk by another name"),
        (spec([], nodeSelector={"typo": "x"}), "but only 0 in 0 would remain"),
    ],
)
def test_likely_typo_in_spec_drains_no_disk(four: Any, wanted: Any, words: str) -> None:
    four.resource["spec"] = wanted
    assert rounds(four) == [] and words in said(four)


def test_drain_is_refused_if_all_replicas_would_share_one_node(four: Any) -> None:
    before = four.chunkservers()
    four.resource["spec"] = spec(["n4"], directories=[{"path": f"/d{n}"} for n in range(3)])
    four.step()
    for number, name in enumerate(sorted(set(four.chunkservers()) - set(before)), 5):
        join(four, name, number)
    assert rounds(four) == [] and "3 replicas would share 1 node" in said(four)


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"capacity": TiB}, "insufficient space"),
        ({"missed_heartbeats": True}, "2 in 2"),
        ({"draining": True}, "2 in 2"),
    ],
)
def test_drain_requires_capacity_on_remaining_disks(four: Any, other: Any, words: str) -> None:
    four.change(1, **other)
    four.resource["spec"] = spec(ALL[:3])
    assert rounds(four) == [] and words in said(four)


@pytest.mark.parametrize("retired", [False, True])
@pytest.mark.parametrize("doubt", ["silence", "another", "no pool", "forgotten", "paused", "deleting"])
def test_no_disk_is_drained_when_state_is_uncertain(four: Any, doubt: str, retired: bool) -> None:
    four.resource["spec"] = spec(ALL[:3])
    if retired:
        four.retire(4)
    match doubt:
        case "silence":
            four.mds = NO_MDS
        case "another":
            four.mds = replace(four.mds, cluster_id="c-2")
        case "no pool":
            four.mds = replace(four.mds, pools=())
        case "forgotten":
            four.mds = replace(four.mds, chunkservers=four.mds.chunkservers[:3], retired=frozenset())
        case "paused":
            four.resource["metadata"]["annotations"] = {names.ANNOTATION_PAUSE: "true"}
        case "deleting":
            four.resource["metadata"]["deletionTimestamp"] = "2026-01-01T00:01:00Z"
            four.volumes = ("pv-1",)
    assert rounds(four) == []
    assert four.status().disks[3].id == 4


def test_disk_of_deleted_node_is_drained_only_after_it_is_offline(make_world: Any) -> None:
    world = serving(make_world(spec([], nodeSelector={}), nodes=4))
    del world.nodes[3]
    die(world, LAST, 4, lost=False)
    assert rounds(world) == []
    world.change(4, online=False)
    assert rounds(world) == [(4, "draining")]
    world.change(4, copysets=0)
    (pool,) = world.mds.pools
    world.mds = replace(world.mds, copysets_available=23, pools=(replace(pool, copysets_healthy=23),))
    assert rounds(world) == []
    world.mds = replace(world.mds, copysets_available=24)
    assert world.plan().actions
    # A copyset of another pool cannot be moving to this disk.
    world.mds = replace(world.mds, copysets=28, pools=(pool,))
    assert rounds(world) == [(4, "retired"), *GONE]


def test_dead_disk_with_unknown_id_stays_while_any_id_is_unmatched(four: Any) -> None:
    die(four, LAST, 4, lost=True)
    four.resource["status"]["disks"][3]["id"] = 0
    four.resource["spec"] = spec(ALL[:3])
    assert rounds(four) == [] and "No daemon is known for the IDs 4" in said(four)
    four.retire(4)
    assert rounds(four) == GONE


def test_dead_chunkserver_is_not_confused_with_new_owner_of_its_address(four: Any) -> None:
    die(four, LAST, 4, lost=True)
    address = four.mds.chunkservers[0].address.split(":")[0]
    next(pod for pod in four.pods if pod["owner"] == LAST)["status"]["podIP"] = address
    four.resource["spec"] = spec(ALL[:3])
    assert rounds(four) == [(4, "draining")]


def test_retired_disk_that_registered_again_is_kept(four: Any) -> None:
    four.retire(4)
    join(four, LAST, 5)
    four.run(LAST, ready=False)
    four.resource["spec"] = spec(ALL[:3])
    assert rounds(four) == []


def test_draining_disk_gets_new_settings_but_keeps_node_and_path(make_world: Any) -> None:
    world = serving(make_world(spec(ALL, devices=[{"name": "vdc", "percentage": 70}]), nodes=4))
    placement = {"nodeSelector": {"disks": "new"}}
    world.nodes[:3] = [Node(name, {"disks": "new"}) for name in ALL[:3]]
    world.resource["spec"] = spec(ALL[:3], placement=placement, wipeDevices=True, config={"log_level": "debug"})
    restarted = []
    for _ in range(5):
        restarted.append(applied(world.step()))
        world.run_all()
        world.register(pool=True)
        world.later(minutes=1)
    device = names.chunkserver_name("demo", "n3", "/dev/vdc")
    assert sorted(name for each in restarted for name in each) == world.chunkservers() and not restarted[-1]
    for name, size in ((LAST, "4Gi"), (device, "70%")):
        pod = world.objects["StatefulSet", name]["spec"]["template"]["spec"]
        config = world.observed().configuration(name, "chunkserver")
        assert (config["log_level"], config["chunk_files"]["size"]) == ("debug", size)
        assert pod["nodeSelector"] == {"kubernetes.io/os": "linux"}
        assert "--wipe" not in pod["initContainers"][0]["command"]
        assert ("--device" in pod["initContainers"][0]["command"]) == (name == device)


def test_disk_that_has_served_is_not_wiped_again(make_world: Any) -> None:
    world = serving(make_world(spec(ALL[:3], devices=[{"name": "vdc"}], wipeDevices=True), nodes=4))
    world.resource["spec"]["storage"]["nodes"] = spec(ALL)["storage"]["nodes"]
    world.step()
    owners = [
        world.objects["ConfigMap", names.chunkserver_name("demo", n, "/dev/vdc")]["data"]["owner.json"] for n in ALL
    ]
    assert ['"served": true' in each for each in owners] == [True, True, True, False]


def test_chunkserver_replaced_by_blank_disk_is_drained_and_retired(four: Any) -> None:
    die(four, LAST, 4, lost=False)
    assert rounds(four) == []
    join(four, LAST, 5)
    assert rounds(four) == [(4, "draining")]
    assert (four.status().disks[3].id, four.status().disks[3].replaces) == (5, [4])
    four.change(4, copysets=0, online=False)
    assert rounds(four) == [(4, "retired")] and four.status().disks[3].replaces == []


def test_temporarily_unmounted_disk_is_reactivated(four: Any) -> None:
    old = four.mds.chunkservers[3]
    die(four, LAST, 4, lost=False)
    join(four, LAST, 5)
    rounds(four)
    four.change(4, missed_heartbeats=False, address=four.mds.chunkservers[4].address)
    four.change(5, missed_heartbeats=True, address="")
    assert rounds(four) == [(old.id, "active"), (5, "draining")]


def test_disks_that_swap_device_names_are_not_drained(four: Any) -> None:
    first = four.chunkservers()[0]
    die(four, LAST, 4, lost=False)
    four.change(4, missed_heartbeats=False, address=four.mds.chunkservers[0].address)
    four.change(1, missed_heartbeats=True, address="")
    assert rounds(four) == []
    assert {disk.name: disk.id for disk in four.status().disks if disk.name in (first, LAST)} == {first: 4, LAST: 1}


@pytest.mark.parametrize("blank_first", [False, True])
def test_replaced_disk_is_drained_even_if_device_names_have_shifted(four: Any, blank_first: bool) -> None:
    """Disk 1 dies. After a reboot, disk 4 has its device name and the new disk has that of disk 4."""
    first = four.chunkservers()[0]
    die(four, first, 1, lost=False)
    die(four, LAST, 4, lost=False)
    if blank_first:
        join(four, LAST, 5)
        four.step()
    four.run(first)
    four.change(4, missed_heartbeats=False, address=f"{four.pods[-1]['status']['podIP']}:8200")
    if not blank_first:
        four.step()
        join(four, LAST, 5)
    rounds(four)
    assert [view.id for view in four.mds.chunkservers if view.draining] == [1]
