"""Shared block volumes with real pods, by the commands of the how-to guide."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.smoke.install import Installation
from e2e.smoke.workload import Workload
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.images import catalog
from tests.support.guides import Guides
from tests.unit.docs.documents import ROOT

pytestmark = [
    pytest.mark.box,
    pytest.mark.timeout(1500),
    pytest.mark.shard(4, "examples/shared-disk", "csi/curve_csi/block/ownership_api.py"),
]


@pytest.fixture
def workload(box: KubeCluster, installation: Installation) -> Iterator[Workload]:
    made = Workload(box)
    made.remove_all()
    yield made
    made.remove_all()
    made.delete("-f", str(ROOT / "examples/shared-disk"))


@pytest.fixture
def guides(box: KubeCluster, tmp_path: Path) -> Guides:
    return Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)


def adapted_examples() -> dict[str, str]:
    """Return replacements for a guide's commands, with which the examples fit the test cluster's images and disks."""
    edits = {
        "shared-disk/storage-class.yaml": r"s|^parameters:|&\n  onDelete: purge|",
        "shared-block-pvc.yaml": f"s|image: .*|image: {catalog.references()['curve-workload']}|",
    }
    return {
        f"kubectl apply -f examples/{name}": f"sed '{edit}' examples/{name} | kubectl apply -f -"
        for name, edit in edits.items()
    }


def test_unprivileged_pod_fences_the_former_owner(workload: Workload, guides: Guides) -> None:
    assert guides.follow("share-a-block-volume", replace=adapted_examples()).count("acquired") == 2
    assert guides.follow("share-a-block-volume", "Verify").split() == ["refused", "first"]
