"""A diagnosis must not reassure the user while the facts that it needs are missing."""

import pytest

from curve_storage.diagnosis import kube, model, samples
from curve_storage.diagnosis.assemble import assemble
from curve_storage.diagnosis.explain import explain
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.errors import Unavailable


@pytest.fixture
def state() -> model.ClusterState:
    info = samples.parse('curve_replica_server_info{disk="1"} 1')
    state = model.ClusterState(
        time=1,
        status=model.Status(),
        disks=[model.Disk(id=1, node="a")],
        replica_sets=[model.ReplicaSet(pool=1, disks=(1,), healthy=(1,))],
        filesystems=[model.Filesystem(id=1, name="fs")],
        volumes=[model.Volume(path="fs/d", kind=model.FILE, namespace="shop", claim="data", used=0, placement=b"\1")],
        scrapes=[samples.Scrape(target=samples.Target(name="a"), time=1, series=info)],
        kubernetes=kube.Kubernetes(claims=[kube.Claim(namespace="shop", name="data", phase="Bound")]),
    )
    assert explain(state, "shop/data").verdict == "healthy"
    return state


@pytest.mark.parametrize("encrypted", [False, True])
def test_claim_has_the_encryption_of_its_file_system(encrypted: bool) -> None:
    series = samples.parse('curve_fs_claim_used_bytes{filesystem="fs",directory="d"} 1')
    scrape = samples.Scrape(target=samples.Target(name="a"), time=1, series=series)
    filesystems = [model.Filesystem(id=1, name="fs", encrypted=encrypted)]
    volumes = assemble(model.ClusterState(time=1, status=model.Status(), filesystems=filesystems), [scrape]).volumes
    assert [each.encrypted for each in volumes if each.path == "fs/d"] == [encrypted]


@pytest.mark.parametrize("code", ["collecting_reports", "metadata_lost", "metadata_outdated", "metadata_restoring"])
def test_mds_that_does_not_know_the_replicas_is_not_believed(state: model.ClusterState, code: str) -> None:
    state.status.reasons = [model.Reason(code=code, message="the cause")]
    with pytest.raises(Unavailable, match="the cause"):
        assess_impact(state, "disk/1")
    assert explain(state, "shop/data").verdict == "unknown"


def test_claim_is_not_healthy_without_the_disks(state: model.ClusterState) -> None:
    state.disks = []
    state.unknown = {"disks": "timeout"}
    assert explain(state, "shop/data").verdict == "unknown"


@pytest.mark.parametrize("part", ["nodes", "events", "drivers"])
def test_claim_is_not_healthy_without_the_objects_of_its_rules(state: model.ClusterState, part: str) -> None:
    state.kubernetes.unknown[part] = "forbidden"
    assert explain(state, "shop/data").verdict == "unknown"


def test_directory_is_not_healthy_without_its_usage(state: model.ClusterState) -> None:
    state.volumes[0].used = None
    assert explain(state, "shop/data").verdict == "unknown"
