"""Tests for choosing the PVC labels of volumes from their PersistentVolumes."""

import pytest
from msgspec.structs import replace

from curve_csi.recovery.claim_labels import choose_labels
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolume
from curve_storage.telemetry.claims import labels_for

DRIVERS = {"block": "block.csi.curve.io", "fs": "fs.csi.curve.io"}


def persistent_volume(kind: str, handle: str, claim: str, phase: str = "Bound", year: int = 2026) -> PersistentVolume:
    manifest = {
        "metadata": {"name": f"pv-{claim}", "creationTimestamp": f"{year}-01-01T00:00:00Z"},
        "spec": {
            "csi": {"driver": DRIVERS.get(kind, kind), "volumeHandle": handle},
            "claimRef": {"namespace": "shop", "name": claim},
        },
        "status": {"phase": phase},
    }
    return from_manifest(PersistentVolume, manifest)


@pytest.mark.parametrize(
    ("kind", "handle"),
    [("block", "1.other.default.1f"), ("fs", "1.other/shared/a"), ("nfs", "1.c.default.1f"), ("block", "nonsense")],
)
def test_foreign_and_malformed_volumes_are_ignored(kind: str, handle: str) -> None:
    assert not choose_labels([persistent_volume(kind, handle, "db"), PersistentVolume()], DRIVERS, "c")


def test_released_volume_has_no_claim() -> None:
    volume = persistent_volume("block", "1.c.default.1f", "db", "Released")
    assert choose_labels([volume], DRIVERS, "c") == {31: labels_for("", "", "pv-db")}


def test_oldest_claimed_volume_names_a_shared_directory() -> None:
    volumes = [
        persistent_volume("fs", "1.c/shared/a", "deleted", "Released", 2024),
        persistent_volume("fs", "/shared/a", "newer", year=2026),
        persistent_volume("fs", "/shared/a", "older", year=2025),
    ]
    assert choose_labels(volumes, DRIVERS, "c") == {("shared", "a"): labels_for("shop", "older", "pv-older")}


@pytest.mark.parametrize(("policy", "labels"), [("Delete", {}), ("Retain", labels_for("", "", "pv-db"))])
def test_directory_that_is_about_to_be_deleted_is_left_alone(policy: str, labels: dict[str, str]) -> None:
    volume = persistent_volume("fs", "1.c/shared/a", "db", "Released")
    volume = replace(volume, spec=replace(volume.spec, persistent_volume_reclaim_policy=policy))
    assert choose_labels([volume], DRIVERS, "c") == {("shared", "a"): labels}
