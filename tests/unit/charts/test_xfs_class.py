"""Tests for the XFS StorageClass that the chart creates next to the ext4 one."""

from typing import Any

import pytest

from tests.support.chart_objects import rendered

FSTYPE = "csi.storage.k8s.io/fstype"


def classes(**given: Any) -> list[dict[str, Any]]:
    found = rendered("curve", "curve", {"cluster": given})
    return [item for item in found if item.get("provisioner") == "block.csi.curve.io"]


@pytest.mark.parametrize(
    ("given", "made"),
    [
        ({}, ["curve-block", "curve-block-xfs"]),
        ({"xfsClass": {"enabled": False}}, ["curve-block"]),
        ({"storageClasses": []}, []),
        ({"storageClasses": [{"name": "a"}, {"name": "curve-block"}]}, ["a", "curve-block", "curve-block-xfs"]),
        ({"storageClasses": [{"name": "a"}, {"name": "a-xfs"}]}, ["a", "a-xfs"]),
        ({"storageClasses": [{"name": "a", "parameters": {"fsType": "xfs"}}]}, ["a"]),
    ],
)
def test_xfs_class_is_added_unless_disabled_or_already_present(given: dict[str, Any], made: list[str]) -> None:
    assert [item["metadata"]["name"] for item in classes(**given)] == made


def test_xfs_class_copies_base_class_without_ext4_options() -> None:
    parameters = {"fsType": "ext4", "mkfsOptions": "-O fast_commit", "pool": "ssd"}
    fast = {"name": "fast", "default": True, "reclaimPolicy": "Retain", "mountOptions": ["data=journal"]}
    model, twin = classes(storageClasses=[{**fast, "parameters": parameters}])
    assert model["parameters"] == parameters and twin["parameters"] == {FSTYPE: "xfs", "pool": "ssd"}
    assert (twin["metadata"]["name"], twin["reclaimPolicy"]) == ("fast-xfs", "Retain")
    assert "mountOptions" not in twin
    assert "storageclass.kubernetes.io/is-default-class" not in twin["metadata"]["annotations"]
