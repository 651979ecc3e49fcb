"""Tests for the per-node volume limit."""

from pathlib import Path

import pytest

from curve_csi.block.limits import VOLUME_MEMORY, volumes_per_node
from curve_csi.block.node import NodeService
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.units import GiB


@pytest.mark.parametrize(("memory", "volumes"), [(GiB, 8), (8 * GiB, 21), (64 * GiB, 170), (1024 * GiB, 256)])
def test_volume_limit_depends_on_node_memory(memory: int, volumes: int) -> None:
    assert volumes_per_node(memory) == volumes
    assert volumes == 8 or volumes * VOLUME_MEMORY <= memory / 4, "pods need the rest"


async def test_node_get_info_reports_volume_limit(tmp_path: Path) -> None:
    host = VolumeHostClient(str(tmp_path / "host.sock"))
    try:
        service = NodeService(host, FixedNodes({"n1": ""}), "n1", "block.csi.curve.io", max_volumes=21)
        assert (await service.NodeGetInfo(csi.NodeGetInfoRequest(), None)).max_volumes_per_node == 21
    finally:
        await host.close()
