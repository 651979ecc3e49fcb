"""Test how the plugin finds out whether a PVC's volume is encrypted."""

from typing import Any

import pytest

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import PROVISIONED_BY
from curve_kube.objects.storage import PersistentVolume, StorageClass
from curve_kubectl.encryption import Encryption

ENCRYPTED = {"encrypted": "true"}


def curve(*words: str) -> Any:
    if words == ("fs", "list"):
        return [{"name": "secret", "encrypted": True}, {"name": "plain", "encrypted": False}]
    return {"encrypted": words == ("volume", "show", "26")}


@pytest.mark.parametrize(
    ("csi", "is_provisioned", "parameters", "expected"),
    [
        ({"driver": "block", "volumeAttributes": ENCRYPTED}, True, {}, True),
        ({"driver": "block", "volumeHandle": "1.c.default.1b"}, True, ENCRYPTED, False),
        ({"driver": "block", "volumeHandle": "1.c.default.1a"}, False, {}, True),
        ({"driver": "block", "volumeHandle": "1.c.default.1b"}, False, {}, False),
        ({"driver": "fs", "volumeHandle": "1.c/secret/pvc"}, True, {}, True),
        ({"driver": "fs", "volumeHandle": "/secret"}, False, {}, True),
        ({"driver": "fs", "volumeHandle": "1.c/plain/secret"}, True, {}, False),
        ({"driver": "other"}, True, ENCRYPTED, True),
        ({"driver": "other"}, True, {}, False),
    ],
)
def test_encrypted_volume_is_recognized(csi: Any, is_provisioned: bool, parameters: Any, expected: bool) -> None:
    annotations = {PROVISIONED_BY: csi["driver"]} if is_provisioned else {}
    volume = from_manifest(PersistentVolume, {"metadata": {"annotations": annotations}, "spec": {"csi": csi}})
    drivers = {"block": False, "fs": True}
    assert Encryption(curve).is_volume_encrypted(volume, StorageClass(parameters=parameters), drivers) == expected
