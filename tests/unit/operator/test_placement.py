"""Tests that chunkservers and etcd members are spread where possible and that existing ones keep their placement."""

from typing import Any

from curve_kube.objects.core import Taint
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator import names
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.model.placement import ClusterLayout, ExistingDaemon, Node
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning.chunkserver_placement import compute_layout


def settings(**spec: Any) -> ClusterSettings:
    metadata = {"name": "demo", "namespace": "curve", "uid": "u"}
    return parse_cluster(from_manifest(CurveCluster, {"metadata": metadata, "spec": spec}), default_image="i")


def place(there: list[Node], existing: list[ExistingDaemon] | None = None, **spec: Any) -> ClusterLayout:
    spec.setdefault("storage", {"nodeSelector": {}, "directories": [{"path": "/d0"}]})
    return compute_layout(settings(**spec), there, existing or [], {})


def plain(count: int) -> list[Node]:
    return [Node(f"n{index}", {}) for index in range(count)]


def test_each_node_is_its_own_zone_when_nodes_have_no_zone_labels() -> None:
    found = place(plain(4))
    assert [slot.zone for slot in found.slots] == ["n0", "n1", "n2", "n3"]
    assert found.notes == ()


def test_zone_labels_are_used_when_there_are_enough_zones() -> None:
    nodes = [Node(f"n{index}", {"topology.kubernetes.io/zone": f"z{index % 3}"}) for index in range(6)]
    assert [slot.zone for slot in place(nodes).slots] == ["z0", "z1", "z2", "z0", "z1", "z2"]


def test_two_labelled_zones_do_not_suffice_for_three_replicas() -> None:
    nodes = [Node(f"n{index}", {"topology.kubernetes.io/zone": f"z{index % 2}"}) for index in range(4)]
    found = place(nodes)
    assert {slot.zone for slot in found.slots} == {"n0", "n1", "n2", "n3"}
    assert "2 zones but 3 are needed" in found.notes[0]


def test_single_node_gets_three_zones_and_a_warning() -> None:
    found = place(
        plain(1), storage={"nodes": [{"name": "n0"}], "devices": [{"name": name} for name in ("vdb", "vdc", "vdd")]}
    )
    assert [slot.zone for slot in found.slots] == ["zone1", "zone2", "zone3"]
    assert len({slot.server for slot in found.slots}) == 3
    assert "lost with it" in found.notes[0]


def test_existing_chunkserver_keeps_its_zone_when_nodes_are_added() -> None:
    before = place(plain(1)).slots
    existing = [ExistingDaemon(slot.name, slot.node, slot.disk.path, slot.zone) for slot in before]
    after = place(plain(3), existing).slots
    assert after[0].zone == "zone1"
    assert [slot.zone for slot in after[1:]] == ["n1", "n2"]


def test_disk_removed_from_spec_is_kept_and_reported() -> None:
    existing = [ExistingDaemon("demo-cs-old", "n0", "/old", "n0")]
    found = place(plain(3), existing)
    assert found.removed == (existing[0],)


def test_cordoned_and_tainted_nodes_keep_existing_chunkservers_but_get_no_new_ones() -> None:
    nodes = [
        *plain(3),
        Node("cordoned", {}, unschedulable=True),
        Node("control", {}, taints=(Taint(key="node-role.kubernetes.io/control-plane", effect="NoSchedule"),)),
        Node("soft", {}, taints=(Taint(key="x", effect="PreferNoSchedule"),)),
    ]
    assert {slot.node for slot in place(nodes).slots} == {"n0", "n1", "n2", "soft"}
    existing = [ExistingDaemon(names.chunkserver_name("demo", "cordoned", "/d0"), "cordoned", "/d0", "cordoned")]
    assert "cordoned" in {slot.node for slot in place(nodes, existing).slots}
    tolerant = {
        "nodeSelector": {},
        "directories": [{"path": "/d0"}],
        "placement": {"tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}]},
    }
    assert "control" in {slot.node for slot in place(nodes, storage=tolerant).slots}


def test_node_selector_restricts_storage_nodes() -> None:
    nodes = [*plain(2), Node("s", {"disk": "yes"})]
    storage = {"nodeSelector": {"disk": "yes"}, "directories": [{"path": "/d0"}]}
    assert {slot.node for slot in place(nodes, storage=storage).slots} == {"s"}


def test_windows_nodes_are_not_selected() -> None:
    nodes = [Node(system, {"kubernetes.io/os": system}) for system in ("linux", "windows")]
    assert {slot.node for slot in place(nodes).slots} == set(place(nodes).etcd_nodes) == {"linux"}


def test_missing_nodes_are_reported_and_get_no_chunkservers() -> None:
    found = place(plain(1), storage={"nodes": [{"name": "n0"}, {"name": "gone"}], "directories": [{"path": "/d0"}]})
    assert found.missing_nodes == ("gone",)
    assert {slot.node for slot in found.slots} == {"n0"}


def test_etcd_members_are_spread_and_keep_their_nodes() -> None:
    assert place(plain(3)).etcd_nodes == ("n0", "n1", "n2")
    assert place(plain(1)).etcd_nodes == ("n0", "n0", "n0")
    chosen = settings(storage={"nodeSelector": {}, "directories": [{"path": "/d0"}]})
    assert compute_layout(chosen, plain(4), [], {0: "n3", 1: "n0"}).etcd_nodes == ("n3", "n0", "n1")


def test_etcd_is_not_placed_until_named_nodes_exist() -> None:
    found = place(plain(3), nodes=["gone"], storage={"nodeSelector": {}, "directories": [{"path": "/d0"}]})
    assert found.etcd_nodes == () and found.missing_nodes == ("gone",)


def test_workload_names_are_unique_and_within_length_limit() -> None:
    long = "a" * 40 + ".example.com"
    found = {
        names.chunkserver_name("demo", node, path)
        for node in (long, long.replace(".", "-"), "n0")
        for path in ("/dev/vdb", "/mnt/vdb", "/dev/disk/by-id/" + "x" * 100)
    }
    assert len(found) == 9
    assert all(len(name) <= names.MAX_WORKLOAD_NAME and name == names.slug(name) for name in found)


def test_chunkserver_with_deleted_statefulset_keeps_its_zone() -> None:
    directories = {"nodeSelector": {}, "directories": [{"path": f"/s{index}"} for index in range(3)]}
    before = place(plain(1), storage=directories).slots
    there = [ExistingDaemon(slot.name, slot.node, slot.disk.path, slot.zone, slot.server) for slot in before]
    found = compute_layout(settings(storage=directories), plain(3), [there[0], there[2]], {}, there)
    assert [slot for slot in found.slots if slot.node == "n0"] == list(before)
