"""Tests that the pods on every node get no certificate with full access."""

from pathlib import Path
from typing import Any

import pytest

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from tests.support.chart_objects import only, rendered
from tests.support.kube_objects import secret_value


def templates(setting: str) -> dict[str, Any]:
    found = rendered("curve", "curve", {"cluster": {"name": "demo"}}, only("csi"), f"--set={setting}")
    return {each["metadata"]["name"]: each["spec"]["template"] for each in found if "template" in each.get("spec", ())}


def test_secret_that_nodes_mount_has_only_the_ca_certificates(world: Any) -> None:
    world.settle()
    secret = world.objects["Secret", "demo-client-tls"]
    assert set(secret["data"]) == {"ca.crt"}
    assert secret_value(secret, "ca.crt") == secret_value(world.objects["Secret", "demo-admin-tls"], "ca.crt")


@pytest.mark.medium
@pytest.mark.parametrize("off", ["csi.drivers.block=false", "csi.drivers.fs=false", "csi.logLevel=info"])
def test_no_csi_pod_mounts_a_secret_with_a_key(off: str) -> None:
    found = templates(off)
    for name, template in found.items():
        volumes = from_manifest(Pod, template).spec.volumes
        assert {secret for volume in volumes for secret in volume.secret_names} <= {"demo-client-tls"}, name
    (asking,) = (each for each in found["curve-csi-node"]["spec"]["containers"] if "signer" in str(each["args"]))
    (host,) = found["curve-volumehost"]["spec"]["containers"]
    (directory,) = (each["value"] for each in host["env"] if each["name"] == "CURVE_NODE_CERTIFICATE_DIR")
    assert f"--certificate-dir={directory}" in asking["args"]
    for container in (asking, host):
        mounts = {each["mountPath"]: each for each in container["volumeMounts"]}
        assert "/etc/curve" in mounts and not mounts[str(Path(directory).parent)].get("readOnly")
