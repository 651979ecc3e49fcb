"""Test that the snapshot CRDs never become part of a release, from which a rollback could delete them."""

import json
import shutil
from pathlib import Path

from tests.support.chart_objects import CHART, rendered

CRD = "volumesnapshots.snapshot.storage.k8s.io"


def hooks_of_crds(chart: Path) -> dict[str, str | None]:
    return {
        each["metadata"]["name"]: each["metadata"]["annotations"].get("helm.sh/hook")
        for each in rendered(chart, "curve", None, "--set=csi.snapshots.controller.install=always")
        if each["kind"] == "CustomResourceDefinition"
    }


def test_missing_crds_are_created_by_a_hook_and_existing_ones_are_left_alone(tmp_path: Path) -> None:
    chart = Path(shutil.copytree(CHART, tmp_path / "chart"))
    # `helm template` has no cluster, so the copy reads the live objects from a file.
    file = chart / "templates" / "csi" / "snapshot-api.yaml"
    for kind in ('"apiextensions.k8s.io/v1" "CustomResourceDefinition"', '"v1" "Namespace"'):
        file.write_text(file.read_text().replace(f'lookup {kind} ""', 'index ($.Files.Get "live.json" | fromJson)'))
    (chart / "live.json").write_text(json.dumps({name: {"metadata": {"name": name}} for name in (CRD, "kube-system")}))
    hooks = hooks_of_crds(chart)
    assert CRD not in hooks and list(hooks.values()) == ["pre-install,pre-upgrade"] * 5


def test_crds_are_ordinary_objects_without_a_cluster() -> None:
    """Argo CD deletes and recreates a hook in every sync."""
    assert list(hooks_of_crds(CHART).values()) == [None] * 6
