"""Tests that render every value of the chart with a non-default setting.

tests/integration/operator/test_least_privilege.py checks that a real API server accepts the results.
"""

import copy
import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any

import jsonschema
import pytest
import yaml

from curve_csi import options
from curve_csi.block import parameters as block_parameters
from curve_csi.fs import parameters as fs_parameters
from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from curve_operator.controllers.filesystem import objectserver
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_operator.main import _parser
from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.objectserver.config import ObjectServerConfig
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.mds.config import MdsConfig
from curve_storage.startup.config import parse
from curve_storage.volumehost.config import VolumeHostConfig
from testkit.installation.helm_values import merged
from tests.support.chart_objects import CHART, objects, rendered
from tests.support.chart_values import DEFAULTS, cases, render_each, written
from tests.support.operator_pods import cluster_objects

pytestmark = pytest.mark.timeout(300)
Leaf = tuple[str, ...]
"""The path of keys to a value. "[]" stands for each item of a list."""

WITHOUT_EFFECT = {
    # A parent chart passes these down.
    ("global",),
    ("enabled",),
    # The only value that is allowed here is the chart's own `name`.
    ("cluster", "filesystem", "spec", "clusterName"),
    # This only turns off a check, which test_platforms.py covers.
    ("cluster", "allowBootDisks"),
}
SPEC = ("cluster", "spec")
SCHEMA = json.loads((CHART / "values.schema.json").read_text())
FILES: dict[str, Any] = {
    "mds.yaml": MdsConfig,
    "chunkserver.yaml": ChunkServerConfig,
    "fs-worker.yaml": WorkerConfig,
    "metaserver.yaml": MetaServerConfig,
    "volumehost.yaml": VolumeHostConfig,
}
NEEDED = {"--enable-capacity": {"POD_NAME", "NAMESPACE"}}
"""The environment variables that a sidecar requires when it is given an option. It exits if one is missing."""


def described(node: Any, path: Leaf = ()) -> Iterator[tuple[Leaf, Any, bool]]:
    """Yield each leaf of a schema with its default and whether it is required."""
    for key, child in node["properties"].items():
        if "properties" in child:
            yield from described(child, (*path, key))
        elif "properties" in child.get("items", {}):
            yield from described(child["items"], (*path, key, "[]"))
        else:
            yield (*path, key), child.get("default"), key in node.get("required", ())


def inner(node: Any, path: Leaf = ()) -> Iterator[Leaf]:
    if isinstance(node, dict) and node:
        for key, value in node.items():
            yield from inner(value, (*path, key))
    elif not (isinstance(node, list) and node and isinstance(node[0], dict)):
        yield path


def holders(node: Any, leaf: Leaf) -> list[dict[str, Any]]:
    """Return the mappings that set `leaf`."""
    found = [node]
    for key in leaf[:-1]:
        found = [each for one in found for each in (one or () if key == "[]" else [(one or {}).get(key)])]
    return [each for each in found if each and leaf[-1] in each]


@cache
def leaves() -> dict[Leaf, tuple[list[Any], bool]]:
    """Map each leaf of the schema and of values.yaml to its defaults and whether it is required."""
    found = {leaf: (None, False) for leaf in inner(DEFAULTS)} | {leaf: (*rest,) for leaf, *rest in described(SCHEMA)}
    return {
        leaf: ([each[leaf[-1]] for each in holders(DEFAULTS, leaf)] or [default], required)
        for leaf, (default, required) in found.items()
        if leaf not in WITHOUT_EFFECT
    }


def changes(case: Any, leaf: Leaf) -> bool:
    return any(each[leaf[-1]] not in leaves()[leaf][0] for each in holders(case, leaf))


@cache
def results() -> list[tuple[Any, list[dict[str, Any]]]]:
    """Return each test case, and the defaults, with the rendered objects."""
    given = [{}, *cases()]
    return list(zip(given, map(objects, render_each(given)), strict=True))


def with_cluster() -> list[tuple[Any, list[dict[str, Any]]]]:
    return [(case, items) for case, items in results() if case.get("cluster", {}).get("enabled", True)]


def containers() -> list[dict[str, Any]]:
    workloads = [item for _, items in results() for item in items if "template" in item.get("spec", {})]
    found = [each for item in workloads for each in item["spec"]["template"]["spec"]["containers"]]
    return list({json.dumps(each): each for each in found}.values())


def test_every_chart_value_has_a_non_default_test_case() -> None:
    given = cases()
    missing = [".".join(leaf) for leaf in leaves() if not any(changes(case, leaf) for case in given)]
    assert not missing, "give these something other than their default in a file of every_value/"


def test_schema_accepts_every_case() -> None:
    validator = jsonschema.Draft7Validator(SCHEMA)
    for case in cases():
        validator.validate(merged(DEFAULTS, case))


def test_every_chart_value_changes_rendered_manifests() -> None:
    """Removing the value from its test case must change the manifests. A cluster's `spec` is passed through whole."""
    given = written()
    tried: list[tuple[Leaf, int, Any]] = []
    for leaf, (_, required) in leaves().items():
        for number, case in enumerate(given):
            if leaf[:2] != SPEC and changes(case, leaf):
                other = copy.deepcopy(case)
                for each in holders(other, leaf):
                    value = each.pop(leaf[-1])
                    if required and isinstance(value, str):
                        each[leaf[-1]] = f"{value}x"
                tried.append((leaf, number, other))
                if leaf[-1] == "enabled" and len(leaf) == 2:
                    break  # Most cases disable two of the three parts.
    texts = render_each([*given, *(other for _, _, other in tried)])
    felt = {leaf for (leaf, number, _), text in zip(tried, texts[len(given) :], strict=True) if text != texts[number]}
    assert not [".".join(leaf) for leaf in leaves() if leaf[:2] != SPEC and leaf not in felt]


def test_every_spec_value_is_passed_to_curvecluster_resource() -> None:
    for case, items in with_cluster():
        (cluster,) = [item for item in items if item["kind"] == "CurveCluster"]
        for leaf in leaves():
            if leaf[:2] == SPEC and (given := holders(case, leaf)):
                assert [each[leaf[-1]] for each in holders(cluster, leaf[1:])] == [each[leaf[-1]] for each in given]


def test_chart_rejects_filesystem_that_names_another_cluster() -> None:
    with pytest.raises(AssertionError, match="the file system belongs to this chart's cluster, curve"):
        rendered("curve", "curve", {"cluster": {"filesystem": {"spec": {"clusterName": "other"}}}})
    with pytest.raises(AssertionError, match="encrypted needs a keyring"):
        rendered("curve", "curve", {"cluster": {"filesystem": {"spec": {"encrypted": True}}}})


def read_files(items: list[dict[str, Any]]) -> set[str]:
    """Parse each daemon configuration file in `items` as its daemon would, and return the file names."""
    data = [item.get("data", {}) for item in items if item["kind"] == "ConfigMap"]
    files = {(name, text) for each in data for name, text in each.items() if name in FILES}
    for name, text in files:
        own = (
            {} if name in ("volumehost.yaml", "fs-worker.yaml") else {"name": "from-the-pod", "advertise": "10.0.0.1:1"}
        )
        parse(FILES[name], {**own, **yaml.load(text, yaml.CSafeLoader)}, where=name)
    return {name for name, _ in files}


def test_operator_daemons_and_drivers_accept_rendered_cluster_settings() -> None:
    made = []
    for _, items in with_cluster():
        for item in items:
            item["metadata"]["uid"] = "u"
        (cluster,) = [item for item in items if item["kind"] == "CurveCluster"]
        made += cluster_objects(cluster["spec"], "curve", rounds=1)
        for item in items:
            if item["kind"] == "CurveFilesystem":
                assert parse_filesystem(from_manifest(CurveFilesystem, item)).problems == ()
                wanted = parse_filesystem(from_manifest(CurveFilesystem, item))
                of = parse_cluster(from_manifest(CurveCluster, cluster), default_image="i")
                text = objectserver.configuration(wanted, of, 7)
                parse(ObjectServerConfig, yaml.safe_load(text), where="the object server's file")
            elif item["kind"] == "StorageClass":
                driver = fs_parameters if item["provisioner"].startswith("fs.") else block_parameters
                driver.parse(item.get("parameters", {}))
    # The worker is created only after the MDS has become ready, which takes more than one reconcile.
    (default,) = [item for item in results()[0][1] if item["kind"] == "CurveCluster"]
    made += cluster_objects(default["spec"], "curve")
    assert read_files(made) == FILES.keys() - {"volumehost.yaml"}


def test_containers_get_valid_config_and_required_environment() -> None:
    assert read_files([item for _, items in results() for item in items]) == {"volumehost.yaml"}
    for container in containers():
        command = container.get("command", [""])
        arguments = container.get("args", [])
        known = {variable["name"] for variable in container.get("env", [])}
        asked = set(re.findall(r"\$\((\w+)\)", " ".join([*command, *arguments])))
        assert asked <= known, f"{container['name']}: nothing replaces {asked - known}"
        for option, variables in NEEDED.items():
            assert option not in arguments or variables <= known, f"{option} needs {variables}"
        if command[0] == "curve-csi":
            options.parse([*command[1:], *arguments])
        elif command == ["curve-operator"]:
            _parser().parse_args(arguments)
