"""Tests that a volume host's root directory is used by only one cluster at a time."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from curve_storage.errors import InUse
from curve_storage.volumehost import owner
from curve_storage.volumehost.config import VolumeHostConfig

FIRST = ["mds-0.first.svc:6700"]
SECOND = ["mds-0.second.svc:6700"]


@pytest.fixture
def config(tmp_path: Path) -> VolumeHostConfig:
    return VolumeHostConfig(root=tmp_path / "root", node="n1")


@pytest.mark.skipif(os.geteuid() != 0, reason="the volume host runs only as root")
def test_volume_host_of_another_cluster_exits_before_handover(config: VolumeHostConfig, tmp_path: Path) -> None:
    client = tmp_path / "client.yaml"
    host = tmp_path / "host.yaml"
    client.write_text(f"mds: {SECOND}")
    host.write_text(f"{{root: {config.root}, node: n1, client: {client}, http: '127.0.0.1:0', hand_over: 120}}")
    running = owner.claim(config, FIRST)
    try:
        command = [sys.executable, "-m", "curve_storage.volumehost.main", "--config", str(host)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    finally:
        os.close(running)
    assert result.returncode == 1
    assert f"belongs to another cluster (MDS {FIRST[0]})" in result.stderr
    assert os.listdir(config.root) == [owner.FILE_NAME]


def test_successor_with_additional_mds_addresses_is_accepted(config: VolumeHostConfig) -> None:
    running = owner.claim(config, FIRST)
    os.close(owner.claim(config, [*FIRST, "mds-1.first.svc:6700"]))
    os.close(running)


def test_owner_record_tracks_mds_addresses_replaced_across_handovers(config: VolumeHostConfig) -> None:
    running = owner.claim(config, ["a", "b"])
    for members in (["b", "c"], ["c", "d"]):
        successor = owner.claim(config, members)
        os.close(running)
        running = successor
    os.close(running)


@pytest.mark.parametrize("state", ["volumes", "mounts"])
def test_existing_state_without_owner_record_is_adopted_and_then_protected(
    config: VolumeHostConfig, state: str
) -> None:
    (config.root / state / "0000000000000001").mkdir(parents=True)
    os.close(owner.claim(config, FIRST))
    with pytest.raises(InUse, match="still has state"):
        owner.claim(config, SECOND)
    os.close(owner.claim(config, FIRST))


def test_unused_root_can_be_claimed_by_another_cluster_and_its_caches_are_removed(config: VolumeHostConfig) -> None:
    os.close(owner.claim(config, FIRST))
    config.volumes.mkdir()
    (config.caches / "old").mkdir(parents=True)
    running = owner.claim(config, SECOND)
    assert not config.caches.exists()
    with pytest.raises(InUse, match="is running"):
        owner.claim(config, FIRST)
    os.close(running)
