"""Every manifest in examples/ is valid and is listed in the index."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from curve_csi.block import io_limits
from curve_csi.block import volume_id as block_id
from curve_csi.block.parameters import KNOWN as BLOCK_PARAMETERS
from curve_csi.fs import volume_id as fs_id
from curve_csi.fs.parameters import KNOWN as FS_PARAMETERS
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_operator.api.kinds import ALL
from curve_operator.controllers.cluster.parse_spec import parse_cluster
from testkit.docs.documents import ROOT
from testkit.installation.helm_values import merged
from tests.unit.docs.test_commands_and_yaml import chart_values, cluster_schema

EXAMPLES = ROOT / "examples"
# test_systemd_units.py checks the daemons' configuration files.
FILES = sorted(path for path in EXAMPLES.rglob("*.yaml") if path.parent.name != "systemd")
HELM_VALUES = [
    path
    for path in FILES
    if path.parent.name in ("dashboard", "local-databases", "monitoring", "read-leases", "second-cluster", "trim")
]
# These belong to other tools. tests/unit/charts/test_release.py renders the Helm values in them, and
# e2e/tests/cloudnative_pg.py applies those of CloudNativePG.
FOREIGN = [
    path for path in FILES if path.parent.name in ("cert-manager", "gitops", "kind", "cloudnative-pg", "prometheus")
]
MANIFESTS = [path for path in FILES if path not in HELM_VALUES + FOREIGN]
CUSTOM_KINDS = {kind.kind: kind for kind in ALL}
PARAMETERS = {"block.csi.curve.io": BLOCK_PARAMETERS, "fs.csi.curve.io": FS_PARAMETERS}
HANDLE_PARSERS = {"block.csi.curve.io": block_id.parse, "fs.csi.curve.io": fs_id.parse}


def relative_name(path: Path) -> str:
    return str(path.relative_to(EXAMPLES))


def load_objects(path: Path) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all(path.read_text()))


def names_of_kind(kind: str, paths: list[Path]) -> set[str]:
    return {item["metadata"]["name"] for path in paths for item in load_objects(path) if item["kind"] == kind}


def check_custom_resource(resource: dict[str, Any]) -> None:
    """Validate a resource against its CRD schema and the operator's model."""
    kind = CUSTOM_KINDS[resource["kind"]]
    jsonschema.validate(resource, cluster_schema(ROOT / "crds" / f"operator.curve.io_{kind.plural}.yaml"))
    kind.spec.model_validate(resource["spec"])
    if kind.kind == "CurveCluster":
        stored = {**resource, "metadata": {**resource["metadata"], "uid": "0"}}
        assert not parse_cluster(from_manifest(CurveCluster, stored), default_image="curve:0").problems


@pytest.mark.parametrize("path", MANIFESTS, ids=relative_name)
def test_example_manifest_is_valid(path: Path) -> None:
    for item in load_objects(path):
        if item["kind"] == "StorageClass":
            parameters = set(item["parameters"]) - {"csi.storage.k8s.io/fstype"}
            assert parameters <= set(PARAMETERS[item["provisioner"]])
        elif item["kind"] == "VolumeAttributesClass":
            io_limits.parse_mutable(item["parameters"])
        elif item["kind"] == "PersistentVolume":
            HANDLE_PARSERS[item["spec"]["csi"]["driver"]](item["spec"]["csi"]["volumeHandle"])
        elif item["kind"] == "PersistentVolumeClaim" and "volumeName" in item["spec"]:
            assert item["spec"]["volumeName"] in names_of_kind("PersistentVolume", [path])
        elif item["kind"] == "PersistentVolumeClaim":
            assert item["spec"]["storageClassName"] in names_of_kind("StorageClass", MANIFESTS)
        elif item["kind"] == "Pod":
            claims = {volume["persistentVolumeClaim"]["claimName"] for volume in item["spec"]["volumes"]}
            assert claims == names_of_kind("PersistentVolumeClaim", [path])
        elif item["kind"] == "ClusterRole":
            assert all(rule.keys() == {"apiGroups", "resources", "verbs"} for rule in item["rules"])
        elif item["kind"] == "StorageProfile":
            assert item["metadata"]["name"] in names_of_kind("StorageClass", MANIFESTS)
        # e2e/tests/test_shared_disk.py and other end-to-end tests apply these.
        elif item["kind"] in ("Lease", "Role", "RoleBinding", "Service", "ServiceAccount", "StatefulSet"):
            continue
        # tests/integration/operator/test_kubectl_plugin.py applies these.
        elif item["kind"].endswith(("Role", "RoleBinding")):
            assert item["apiVersion"] == "rbac.authorization.k8s.io/v1"
        # tests/integration/csi/test_snapshots.py applies these to an API server.
        elif item["kind"] not in ("VolumeSnapshot", "VolumeGroupSnapshot"):
            check_custom_resource(item)


@pytest.mark.parametrize("path", HELM_VALUES, ids=relative_name)
def test_example_values_match_the_chart_schema(path: Path) -> None:
    chart = ROOT / "charts" / path.stem
    values = merged(chart_values(chart), yaml.safe_load(path.read_text()))
    jsonschema.validate(values, json.loads((chart / "values.schema.json").read_text()))


def test_verifying_writer_finds_its_synced_records_and_stops_at_a_damaged_one(tmp_path: Path) -> None:
    (writer,) = load_objects(EXAMPLES / "verifying-writer.yaml")
    (container,) = writer["spec"]["template"]["spec"]["containers"]
    command = [word.replace("/tmp/ready", "ready") for word in container["command"]]

    def run_until(text: str) -> str:
        with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, process_group=0) as process:
            try:
                return next(line for line in process.stdout or () if text in line)
            finally:
                os.killpg(process.pid, signal.SIGKILL)

    run_until("synced record 3")
    records = tmp_path / "records"
    assert f"found {len(records.read_text().split())} intact" in run_until("found")
    records.write_text(records.read_text().replace("3", "\0"))
    assert "found 2 intact" in run_until("found")


def test_index_lists_every_example() -> None:
    listed = set(re.findall(r"\]\(([^)]+\.yaml)\)", (EXAMPLES / "README.md").read_text()))
    assert len(FILES) > 10
    assert listed == {relative_name(path) for path in FILES}
