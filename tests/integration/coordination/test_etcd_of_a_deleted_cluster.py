"""Test etcd, with the operator's flags, when data of a deleted Curve cluster remains on a node."""

import asyncio
import json
import shutil
import time
from pathlib import Path

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator.components.etcd import command as etcd_command
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.disk_setup import main, survey
from curve_operator.etcd.member_list import directory
from curve_operator.model.settings import ClusterSettings
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import Unavailable
from curve_storage.mds.state import records
from curve_storage.startup.config import EtcdConfig
from tests.support.etcd_cluster import EtcdCluster

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(120)]


def settings(namespace: str, name: str, uid: str = "u") -> ClusterSettings:
    metadata = {"namespace": namespace, "name": name, "uid": uid}
    return parse_cluster(from_manifest(CurveCluster, {"metadata": metadata}), default_image="i")


def flags(uid: str) -> tuple[str, ...]:
    """Return the operator's etcd flags for the cluster with this UID, limited to those that work locally."""
    command = etcd_command(settings("curve", "demo", uid), "demo-etcd-a")
    return tuple(flag for flag in command if flag.startswith("--initial-cluster-token="))


def connect(cluster: EtcdCluster, member: int) -> EtcdClient:
    return EtcdClient(EtcdConfig(endpoints=[cluster.endpoints[member]]), deadline=3)


async def test_etcd_member_of_deleted_cluster_cannot_join_recreated_cluster(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 3, extra=flags("first")) as cluster:
        first = connect(cluster, 0)
        for _ in range(40):
            await first.put(b"volume", b"old")
        await first.close()
        for member in range(3):
            cluster.kill(member)
        for member in range(2):
            shutil.rmtree(tmp_path / f"etcd{member}")

        cluster.extra = flags("second")
        for member in range(2):
            cluster.start(member)
        cluster.wait_healthy()
        second = connect(cluster, 0)
        await second.put(b"volume", b"new")

        cluster.start(2)
        deadline = time.monotonic() + 20
        while "cluster ID mismatch" not in cluster.log(2):
            assert time.monotonic() < deadline, "the member is taken with its old data"
            await asyncio.sleep(0.1)
        returned = connect(cluster, 2)
        with pytest.raises(Unavailable):
            await returned.get(b"volume")

        cluster.kill(2)
        shutil.rmtree(tmp_path / "etcd2")
        cluster.start(2)
        cluster.wait_healthy()
        for client in (second, returned):
            found = await client.get(b"volume")
            assert found is not None and found.value == b"new"
            await client.close()


def test_wipe_keeps_etcd_data_of_other_cluster_with_same_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The other cluster was deleted with its data retained, and needs that data when it is recreated."""
    one = settings("team-a", "db")
    other = settings("team", "a-db")
    assert directory(one, one.etcd_member(0)) == directory(other, other.etcd_member(0))
    url = f"http://{one.etcd_host(one.etcd_member(0))}:2380"
    extra = ("--initial-advertise-peer-urls", url, "--initial-cluster", f"etcd0={url}")
    with EtcdCluster(tmp_path / "etcd", 1, extra=extra):
        pass
    member = tmp_path / "folder" / "member"
    member.parent.mkdir()
    (tmp_path / "etcd" / "etcd0").rename(member)
    for wiped, left in ((other, True), (one, False)):
        monkeypatch.setenv(main.ETCD_SERVICE, f"{wiped.etcd_service}.{wiped.namespace}.svc")
        assert main.main(["wipe", "--cluster", "u", "--etcd", str(member.parent)]) == 0
        assert member.exists() == left
        assert ("(member db-etcd-a-0.db-etcd.team-a.svc) and was not modified" in capsys.readouterr().err) == left


async def test_survey_reads_the_latest_cluster_id_from_etcds_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_survey(*options: str) -> object:
        capsys.readouterr()
        survey.main([f"--data-dir={tmp_path / 'data'}", "--name=curve/demo", *options])
        return json.loads(capsys.readouterr().out)["found"]

    with EtcdCluster(tmp_path / "etcd", 1) as cluster:
        client = connect(cluster, 0)
        for cluster_id in ("f" * 32, "1" * 32):
            record = records.ClusterRecord(cluster_id=cluster_id)
            for _ in range(70):
                await client.put(f"/curve/curve/demo/{record.key}".encode(), records.encode(record))
        await client.close()
        # etcd writes its database file in the background.
        while b"1" * 32 not in (tmp_path / "etcd/etcd0/member/snap/db").read_bytes():
            await asyncio.sleep(0.05)
    member = tmp_path / "data/curve-demo/etcd-a"
    member.mkdir(parents=True)
    (tmp_path / "etcd/etcd0").rename(member / "member")
    assert run_survey(f"--erase={'f' * 32}") == {"1" * 32: [str(member)]}
    assert run_survey(f"--erase={'1' * 32}") == {} and not any(member.iterdir())
