"""Tests for what the chart derives from a local pool."""

import json
from typing import Any

import pytest

from tests.support.chart_objects import rendered

SPEC = {"storage": {"pools": [{"name": "default"}, {"name": "local", "local": True}]}}
PARAMETERS = {"pool": "local", "csi.storage.k8s.io/fstype": "xfs", "onDelete": "purge"}


def test_only_a_cluster_with_a_local_pool_tracks_the_capacity_of_each_node() -> None:
    plain, local = (json.dumps(rendered("curve", "curve", {"cluster": {"spec": spec}})) for spec in ({}, SPEC))
    for text in ("--local-volumes", "--enable-capacity", '"storageCapacity": true', "csistoragecap", '"curve-local"'):
        assert text in local and text not in plain, text


@pytest.mark.parametrize(
    ("given", "made"),
    [
        ([], {"curve-local": PARAMETERS}),
        ([{"name": "b", "parameters": {"encrypted": "true"}}], {"b-local": PARAMETERS | {"encrypted": "true"}}),
        ([{"name": "curve-block"}, {"name": "curve-local"}], {"curve-local": None}),
    ],
)
def test_local_class_follows_the_other_classes(given: list[Any], made: dict[str, Any]) -> None:
    items = rendered("curve", "curve", {"cluster": {"spec": SPEC, "storageClasses": given}})
    (found,) = [each for each in items if each["metadata"]["name"].endswith("-local")]
    assert {found["metadata"]["name"]: found.get("parameters")} == made
    assert found["volumeBindingMode"] == "WaitForFirstConsumer"
