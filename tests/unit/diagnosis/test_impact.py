"""Tests for predicting the loss of a node or disk."""

import pytest

from curve_storage.diagnosis.assemble import without_mds
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.diagnosis.model import Filesystem, Volume
from curve_storage.errors import InvalidArgument, NotFound, Unavailable
from tests.unit.diagnosis.states import cluster


def test_loss_of_a_node_degrades_only_the_claims_on_it() -> None:
    found = assess_impact(cluster(), "node/n1")
    assert (found.stopped, found.degraded, found.attached) == ([], ["rival/secret", "shop/data"], ["shop/data"])
    assert found.fits and found.bytes_to_copy == 30


def test_second_failure_stops_claims() -> None:
    state = cluster()
    state.replica_sets[1].healthy = (4, 5)
    assert assess_impact(state, "disk/4").stopped == ["far/away"]
    assert assess_impact(state, "disk/6").stopped == []


def test_only_free_space_in_a_suitable_zone_counts() -> None:
    state = cluster()
    state.disks[3].used = 90
    assert assess_impact(state, "disk/1").obstacle.endswith("lack 20 B")
    state.disks[3].draining = True
    assert assess_impact(state, "disk/1").obstacle.startswith("no other disk")


def test_file_systems_depend_on_the_volume_of_their_object_server() -> None:
    stores = {"shared": "curve://store:1", "copy": "curve://store:1", "remote": "s3://bucket"}
    filesystems = [Filesystem(id=1, name=name, stores=[store], placement=b"\1") for name, store in stores.items()]
    state = cluster(filesystems=filesystems, volumes=[Volume(id=9, path="/store", store="shared.1", placement=b"\2")])
    assert assess_impact(state, "disk/4").degraded == ["/store", "copy/", "shared/"]


def test_bad_target_and_missing_facts_are_errors() -> None:
    with pytest.raises(InvalidArgument):
        assess_impact(cluster(), "n1")
    with pytest.raises(NotFound):
        assess_impact(cluster(), "disk/n1")
    with pytest.raises(Unavailable):
        assess_impact(without_mds(0, "refused"), "node/n1")
