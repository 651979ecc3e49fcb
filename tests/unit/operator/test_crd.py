"""Tests that the generated CRD files are current, the schema is structural, and its defaults are valid."""

from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from curve_operator.api import crd
from scripts import crds
from tests.support.cluster_edits import EDITS

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.medium
@pytest.mark.parametrize("path", sorted(crds.files()), ids=str)
def test_generated_files_are_current(path: Path) -> None:
    assert (ROOT / path).read_text() == crds.files()[path], "run `make crds` and commit what it writes"


def walk(node: dict[str, Any], path: str = "spec") -> list[tuple[str, dict[str, Any]]]:
    found = [(path, node)]
    for name, child in node.get("properties", {}).items():
        found += walk(child, f"{path}.{name}")
    if isinstance(node.get("items"), dict):
        found += walk(node["items"], f"{path}[]")
    return found


def schema() -> dict[str, Any]:
    version = crd.definition()["spec"]["versions"][0]
    found: dict[str, Any] = version["schema"]["openAPIV3Schema"]
    return found


def test_schema_is_structural() -> None:
    for part in ("spec", "status"):
        for path, node in walk(schema()["properties"][part], part):
            assert "type" in node or node == {"x-kubernetes-preserve-unknown-fields": True}, path
            assert not {"anyOf", "$ref", "title", "oneOf", "allOf"} & set(node), path
            if node.get("type") == "array":
                assert "items" in node, path
            if "properties" in node:
                assert "additionalProperties" not in node, path


def test_validation_rules_have_messages_and_lists_are_bounded() -> None:
    """The API server estimates the cost of CEL rules and rejects the CRD if a list under a rule is unbounded."""
    ruled = [(path, node) for path, node in walk(schema()["properties"]["spec"]) if "x-kubernetes-validations" in node]
    assert len(ruled) >= 6
    for path, node in ruled:
        for rule in node["x-kubernetes-validations"]:
            assert rule["message"], path
    for path, node in walk(schema()["properties"]["spec"]):
        if node.get("type") == "array":
            assert node["maxItems"] <= 1000, path


def leaves(node: dict[str, Any], path: str = "") -> list[str]:
    if isinstance(node.get("items"), dict) and node["items"].get("properties"):
        return leaves(node["items"], f"{path}[]")
    children = node.get("properties", {}).items()
    found = [leaf for name, child in children for leaf in leaves(child, f"{path}.{name}" if path else name)]
    return found or [path]


def test_every_field_documents_effect_of_changing_it() -> None:
    """A new field needs either a validation rule that forbids changing it or an explanation of why that is safe."""
    fields = leaves(schema()["properties"]["spec"])
    decided = {edit.field for edit in EDITS}
    missing = [field for field in fields if not any(f"{field}.".startswith(f"{known}.") for known in decided)]
    assert not missing, "add these to tests/support/cluster_edits.py"
    assert not [known for known in decided if not any(f"{field}.".startswith(f"{known}.") for field in fields)]
    assert all(bool(edit.refused) != bool(edit.why) for edit in EDITS)


def test_defaults_are_complete_and_valid() -> None:
    spec = schema()["properties"]["spec"]
    for path, node in walk(spec):
        if "default" in node and node["type"] == "object":
            jsonschema.validate(node["default"], node)
            for name, child in node.get("properties", {}).items():
                assert ("default" in child) == (name in node["default"]), f"{path}.{name}"
    assert spec["properties"]["storage"]["properties"]["pools"]["default"] == [{"name": "default", "local": False}]
    assert [path for path, node in walk(schema()["properties"]["status"], "status") if "default" in node] == ["status"]


def test_conditions_are_a_list_map_and_printer_columns_refer_to_existing_fields() -> None:
    status = schema()["properties"]["status"]["properties"]
    assert status["conditions"]["x-kubernetes-list-type"] == "map"
    assert status["conditions"]["x-kubernetes-list-map-keys"] == ["type"]
    version = crd.definition()["spec"]["versions"][0]
    assert version["subresources"] == {"status": {}}
    columns = {column["name"]: column["jsonPath"] for column in version["additionalPrinterColumns"]}
    assert set(columns) >= {"Phase", "Health", "Ready", "Pools", "Version", "Age"}
    for path in columns.values():
        node = schema()["properties"] if path.startswith(".status") else None
        for part in path.strip(".").split(".") if node else ():
            assert node is not None
            node = node[part].get("properties", {}) if part in node else pytest.fail(f"{path} does not exist")


def test_crd_is_kept_on_helm_uninstall() -> None:
    document = yaml.safe_load(crd.render())
    assert document["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
