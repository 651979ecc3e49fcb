"""Tests that a CurveCluster renders with each optional field omitted, and with each one set alone."""

import copy
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from curve_operator.api.cluster_spec import ClusterSpec
from curve_operator.api.filesystem import FilesystemSpec
from curve_operator.api.openapi import structural
from curve_operator.controllers.cluster import deletion
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.status import build_status
from tests.support.cluster_edits import FILESYSTEM_EDITS

# These tests compute hundreds of plans. That takes seconds on an idle machine, but much longer on a busy one.
pytestmark = pytest.mark.timeout(600)
SCHEMA = structural(ClusterSpec, defaults=False)
WORDS = ("n0", "/srv/data", "4Gi", "vdb", "@daily", "http://s3", "2027-01-31T12:00Z")
Path = tuple[str, ...]


def sample(node: dict[str, Any]) -> Any:
    """Return a value for the schema `node` in which every field is set and every list has one item."""
    if "enum" in node:
        return next(value for value in node["enum"] if value)
    match node.get("type", "string"):
        case "object" if "properties" in node:
            return {name: sample(child) for name, child in node["properties"].items()}
        case "object":
            return {} if node.get("x-kubernetes-preserve-unknown-fields") else {"key": "1"}
        case "array":
            return [sample(node["items"])]
        case "integer":
            return max(1, node.get("minimum", 1))
        case "boolean":
            return True
        case "string":
            return next(word for word in WORDS if re.search(node.get("pattern", ""), word))
    raise AssertionError(node)


def optional(node: dict[str, Any], at: Path = ()) -> Iterator[Path]:
    if node.get("type") == "array":
        yield from optional(node["items"], (*at, "0"))
    for name, child in node.get("properties", {}).items():
        if name not in node.get("required", ()):
            yield (*at, name)
        yield from optional(child, (*at, name))


def without(spec: Any, path: Path) -> Any:
    spec = copy.deepcopy(spec)
    node = spec
    for part in path[:-1]:
        node = node[int(part)] if isinstance(node, list) else node[part]
    del node[path[-1]]
    return spec


def alone(node: dict[str, Any], path: Path) -> Any:
    """Return a spec with only the field at `path` and the required fields around it."""
    if not path:
        return sample(node)
    if node["type"] == "array":
        return [alone(node["items"], path[1:])]
    required = {name: sample(node["properties"][name]) for name in node.get("required", ())}
    return {**required, path[0]: alone(node["properties"][path[0]], path[1:])}


FULL = sample(SCHEMA)
FIELDS = list(optional(SCHEMA))


def render(make_world: Any, spec: Any) -> None:
    """Run a full reconcile, even if validation would reject the combination."""
    world = make_world(spec, nodes=1)
    settings = replace(world.settings, problems=())
    observed = world.observed()
    plan, where = make_plan(settings, observed, world.now)
    assert any(finding.type == "Accepted" and finding.ok for finding in plan.conditions)
    build_status(settings, observed, plan, where, world.now).model_dump(mode="json", by_alias=True)
    world.carry_out(plan)
    deletion.wipe_jobs(settings, world.observed())


def test_sample_spec_is_valid_and_covers_nested_fields() -> None:
    assert len(FIELDS) > 90 and ("etcd", "volumeClaim", "storageClassName") in FIELDS
    ClusterSpec.model_validate(FULL)


@pytest.mark.medium
@pytest.mark.parametrize("external", [True, False])
def test_cluster_renders_with_any_optional_field_omitted(make_world: Any, external: bool) -> None:
    full = FULL if external else without(FULL, ("etcd", "endpoints"))
    for path in FIELDS:
        if path[0] == "etcd" if external else path != ("etcd", "endpoints"):
            try:
                render(make_world, without(full, path))
            except Exception as error:
                raise AssertionError(f"without spec.{'.'.join(path)}") from error


@pytest.mark.medium
def test_cluster_renders_with_any_single_field_set(make_world: Any) -> None:
    for path in FIELDS:
        try:
            render(make_world, ({} if path[0] == "metaserver" else {"storage": {}}) | alone(SCHEMA, path))
        except Exception as error:
            raise AssertionError(f"only spec.{'.'.join(path)}") from error


def test_every_filesystem_field_is_listed_in_edit_table() -> None:
    fields = structural(FilesystemSpec, defaults=False)["properties"]
    wanted = {f"{name}.{inner}" if inner else name for name in fields for inner in fields[name].get("properties", [""])}
    assert wanted <= FILESYSTEM_EDITS.keys()
