"""Tests for the `curve` chart, its values files, and the charts as dependencies of another chart."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_operator.components import etcd
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem.settings import parse_filesystem
from tests.support.chart_objects import CHARTS, rendered
from tests.support.control_plane import program

UMBRELLA = CHARTS / "curve"
REGISTRY = {"global": {"curveImage": {"registry": "r.example"}}}
DIGEST = "sha256:" + "0123456789abcdef" * 4
Objects = list[dict[str, Any]]


def helm(*arguments: object) -> str:
    done = subprocess.run([program("helm"), *map(str, arguments)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def only(objects: Objects, kind: str) -> dict[str, Any]:
    (found,) = [item for item in objects if item["kind"] == kind]
    return found


def images(objects: Objects) -> set[str]:
    return set(re.findall(r'"image": "([^"]+)"', json.dumps(objects)))


@pytest.fixture(scope="module")
def default() -> Objects:
    return rendered("curve", "curve", REGISTRY, "--include-crds")


def test_chart_passes_lint_and_has_the_version_of_its_dependencies() -> None:
    helm("lint", "--strict", UMBRELLA, "--set=global.curveImage.registry=r.example")
    chart = yaml.safe_load((UMBRELLA / "Chart.yaml").read_text())
    for each in chart["dependencies"]:
        other = yaml.safe_load((CHARTS / each["name"] / "Chart.yaml").read_text())
        assert (other["version"], other["appVersion"]) == (chart["version"], chart["appVersion"])
        assert each["version"] == chart["version"]


@pytest.mark.parametrize("path", sorted(UMBRELLA.glob("values-*.yaml")), ids=lambda path: path.name)
def test_platform_values_give_resources_that_the_operator_accepts(path: Path) -> None:
    objects = rendered("curve", "curve", {} if "kind" in path.name else REGISTRY, f"--values={path}")
    cluster, filesystem = only(objects, "CurveCluster"), only(objects, "CurveFilesystem")
    cluster["metadata"]["uid"] = filesystem["metadata"]["uid"] = "u"
    assert parse_cluster(cluster, default_image="i").problems == parse_filesystem(filesystem).problems == ()
    assert len(cluster["spec"]["storage"]["directories"]) == (3 if "single" in path.name else 1)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({}, "the image curve:0.2.0 has no registry"),
        ({**REGISTRY, "cluster": {"name": "other"}}, "but csi.cluster.name is curve"),
        ({**REGISTRY, "csi": {"driverName": "block.other.example"}}, "but csi.driverName is block.other.example"),
        ({**REGISTRY, "operator": {"crds": {"enabled": True}}}, "installs the CRDs itself"),
        ({**REGISTRY, "spec": {}}, "spec"),
    ],
)
def test_values_that_cannot_work_are_refused(values: Any, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        rendered("curve", "curve", values)


def test_mirror_and_pull_secrets_reach_every_image(default: Objects) -> None:
    assert etcd.DEFAULT_IMAGE in images(default)
    secrets = [{"name": "mirror"}]
    objects = rendered("curve", "curve", {"global": {"imageRegistry": "mirror.example", "imagePullSecrets": secrets}})
    assert images(objects) == {f"mirror.example/{each.partition('/')[2]}" for each in images(default)}
    specs = [item["spec"].get("template", item)["spec"] for item in objects if images([item])]
    assert [spec["imagePullSecrets"] for spec in specs] == [secrets] * len(specs)


def test_installation_guide_lists_every_image(default: Objects) -> None:
    guide = (CHARTS.parent / "docs" / "how-to" / "install.md").read_text()
    assert not [each for each in images(default) if f"`{each.removeprefix('r.example/')}`" not in guide]


def test_digest_pins_the_image_unless_a_chart_has_its_own_tag() -> None:
    shared = {"registry": "r.example", "repository": "team/curve", "tag": "1", "digest": DIGEST}
    objects = rendered("curve", "curve", {"global": {"curveImage": shared}, "csi": {"image": {"tag": "2"}}})
    found = {each for each in images(objects) if each.startswith("r.example")}
    assert found == {f"r.example/team/curve:1@{DIGEST}", "r.example/team/curve:2"}


@pytest.mark.parametrize(
    ("storage", "directories"),
    [
        ({}, [{"percentage": 50}]),
        ({"devices": [{"name": "/dev/sdb"}]}, None),
        ({"devices": [{"name": "/dev/sdb"}], "directories": None}, None),
        ({"devices": [{"name": "/dev/sdb"}], "directories": [{"percentage": 50}]}, [{"percentage": 50}]),
    ],
)
def test_default_directory_is_used_only_if_no_storage_is_named(storage: Any, directories: Any) -> None:
    objects = rendered("curve", "curve", {**REGISTRY, "cluster": {"spec": {"storage": storage}}})
    assert only(objects, "CurveCluster")["spec"]["storage"].get("directories") == directories
