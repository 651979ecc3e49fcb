"""Test when `kubectl curve replication` refuses to continue, given fixed replies of kubectl."""

from __future__ import annotations

import json
import subprocess
from typing import Any
from unittest.mock import Mock

import pytest

from curve_kubectl import replication
from curve_kubectl.client import Kubectl
from curve_storage.errors import FailedPrecondition
from tests.unit.csi.test_replication import BLOCK, CLASSES, assess, changed, pvc, resource


def connect(monkeypatch: pytest.MonkeyPatch, **objects: list[Any]) -> Kubectl:
    """Return a client of a primary site that has these objects, by resource."""
    objects.setdefault("curvereplications.operator.curve.io", [resource(role="Primary", claims=[BLOCK])])

    def run(command: list[str], **options: Any) -> subprocess.CompletedProcess[str]:
        items = [each for word in command for each in objects.get(word, ())]
        return subprocess.CompletedProcess(command, 0, json.dumps({"items": items}), "")

    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.setattr(replication, "POLL_SECONDS", 0.0)
    return Kubectl((), "shop")


def test_planned_move_does_not_begin_if_scaling_down_deletes_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    spec = {"volumeClaimTemplates": [pvc()], "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}
    kubectl = connect(monkeypatch, statefulsets=[{"metadata": {"name": "db"}, "spec": spec | {"replicas": 0}}])
    with pytest.raises(FailedPrecondition, match="StatefulSet db"):
        replication.demote(Mock(obj=kubectl), "shop")


def test_promotion_does_not_wait_for_a_missing_attributes_class(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    kubectl = connect(monkeypatch, pvc=[pvc(volumeAttributesClassName="gold")])
    with pytest.raises(FailedPrecondition, match="do not have their data"):
        replication._Operation(kubectl, "shop", 3).bind_claims(kubectl, None)
    assert "no VolumeAttributesClass 'gold'" in capsys.readouterr().out


def test_missing_claim_is_not_created_with_the_local_class_of_its_source(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    source = assess("Primary", None, pvc(bound=True, storageClassName="local"), BLOCK.volume)
    objects = {
        "curvereplications.operator.curve.io": [resource(claims=[changed(BLOCK, manifest=source.manifest)])],
        "curveclusters.operator.curve.io": [{"spec": {"storage": {"pools": [{"name": "nvme", "local": True}]}}}],
        "storageclasses": [CLASSES["local"] | {"metadata": {"name": "local"}}],
        "deployment": [{"spec": {"template": {"spec": {"containers": [{"args": ["--driver-name=block"]}]}}}}],
    }
    kubectl = connect(monkeypatch, **objects)
    with pytest.raises(FailedPrecondition, match="do not have their data"):
        replication._Operation(kubectl, "shop", 3).bind_claims(kubectl, None)
    assert "has local volumes" in capsys.readouterr().out
