"""Test upgrades after someone else has replaced a snapshot CRD that the chart installed."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.unit.charts.test_render import CHARTS, render

CRD = "volumesnapshots.snapshot.storage.k8s.io"
OWNED = {"meta.helm.sh/release-name": "release", "meta.helm.sh/release-namespace": "curve"}
KEPT = {"helm.sh/resource-policy": "keep"}
GENERATED = {"controller-gen.kubebuilder.io/version": "v0.15.0"}
Upgrade = Callable[[dict[str, str] | None, str], set[str]]


@pytest.fixture
def upgrade(tmp_path: Path) -> Upgrade:
    """Provide a function that takes the CRD's live annotations and a mode, and returns the next revision's names."""
    chart = Path(shutil.copytree(CHARTS / "curve-csi", tmp_path / "chart"))
    # `helm template` has no cluster, so the copy reads the live objects from a file.
    for file in (chart / "templates").glob("*snapshot*"):
        text = file.read_text()
        for kind in (
            '"apiextensions.k8s.io/v1" "CustomResourceDefinition" ""',
            '"apps/v1" "Deployment" .Release.Namespace',
        ):
            text = text.replace(f"lookup {kind}", 'index ($.Files.Get "live.json" | fromJson)')
        file.write_text(text)
    live: dict[str, Any] = {}

    def run(annotations: dict[str, str] | None, mode: str) -> set[str]:
        if annotations is not None:
            live[CRD] = {"metadata": {"annotations": annotations}}
        (chart / "live.json").write_text(json.dumps(live))
        objects = render(str(chart), "image.registry=r.example", f"snapshots.controller.install={mode}")
        live.update({each["metadata"]["name"]: each for each in objects if each["kind"] == "Deployment"})
        return {each["metadata"]["name"] for each in objects}

    return run


def test_upgrade_is_refused_while_it_would_delete_a_replaced_crd(upgrade: Upgrade) -> None:
    assert CRD in upgrade(None, "always")
    for mode in ("always", "never"):
        with pytest.raises(AssertionError, match=f"kubectl annotate crd {CRD} helm.sh/resource-policy=keep"):
            upgrade(GENERATED, mode)
    assert CRD not in upgrade(GENERATED | KEPT, "always")
    assert CRD not in upgrade(GENERATED, "always")


def test_upgrade_does_not_overwrite_a_crd_that_was_applied_over_its_own(upgrade: Upgrade) -> None:
    assert CRD in upgrade(OWNED | KEPT, "always")
    assert CRD not in upgrade(OWNED | KEPT | GENERATED, "always")
