"""Test the objects through which backup programs reach changed-block tracking."""

import base64
from typing import Any

import pytest

from tests.unit.charts.test_render import manifests, render

NAME = "curve-snapshot-metadata"
ENABLED = tuple(f"csi.snapshots.metadata.{each}" for each in ("enabled=true", "tlsSecret=own-tls", "caCert=issuer"))


def objects(*settings: str) -> dict[tuple[str, str], Any]:
    return {(each["kind"], each["metadata"]["name"]): each for each in render("csi", *ENABLED, *settings)}


@pytest.mark.parametrize(
    "settings", [(), (*ENABLED, "csi.snapshots.enabled=false"), (*ENABLED, "csi.drivers.block=false")]
)
def test_nothing_is_installed_by_default_or_without_snapshots(settings: tuple[str, ...]) -> None:
    text = manifests("csi", *settings)
    assert not [word for word in ("snapshot-metadata", "metadata-tls", "subjectaccessreviews") if word in text]


def test_advertised_address_leads_to_the_sidecar_of_the_block_driver() -> None:
    found = objects("csi.driverName=block.example")
    advertised = found["SnapshotMetadataService", "block.example"]["spec"]
    service = found["Service", NAME]["spec"]
    (port,) = service["ports"]
    assert advertised["address"] == f"{NAME}.curve.svc:{port['port']}"
    assert base64.b64decode(advertised["caCert"]) == b"issuer"

    pod = found["Deployment", "curve-csi-controller"]["spec"]["template"]
    assert service["selector"].items() <= pod["metadata"]["labels"].items()
    (sidecar,) = [each for each in pod["spec"]["containers"] if each["name"] == "snapshot-metadata"]
    flags = dict(each.split("=") for each in sidecar["args"])
    assert sidecar["ports"] == [{"name": port["targetPort"], "containerPort": int(flags["--port"])}]
    assert flags["--http-endpoint"] == f":{sidecar['readinessProbe']['httpGet']['port']}"

    mounts = {each["name"]: each["mountPath"] for each in sidecar["volumeMounts"]}
    secrets = {each["secret"]["secretName"]: each["name"] for each in pod["spec"]["volumes"] if "secret" in each}
    directory = mounts[secrets["own-tls"]]
    assert (flags["--tls-cert"], flags["--tls-key"]) == (f"{directory}/tls.crt", f"{directory}/tls.key")
    assert flags["--csi-address"] == f"{mounts['socket']}/csi.sock"


def test_sidecar_may_check_callers_and_look_up_snapshots() -> None:
    rules = objects()["ClusterRole", "curve-curve-csi-controller"]["rules"]
    assert {(verb, name) for rule in rules for verb in rule["verbs"] for name in rule["resources"]} >= {
        *(("create", name) for name in ("tokenreviews", "subjectaccessreviews")),
        *(("get", name) for name in ("snapshotmetadataservices", "volumesnapshots", "volumesnapshotcontents")),
    }


@pytest.mark.parametrize("value", ["tlsSecret", "caCert"])
def test_missing_certificate_is_named(value: str) -> None:
    with pytest.raises(AssertionError, match=f"set csi.snapshots.metadata.{value} to"):
        objects(f"csi.snapshots.metadata.{value}=")


def test_network_policy_admits_only_the_listed_clients() -> None:
    assert ("NetworkPolicy", NAME) not in objects("networkPolicy.enabled=true")
    found = objects("networkPolicy.enabled=true", "csi.snapshots.metadata.clientsFrom[0].ipBlock.cidr=10.0.0.0/8")
    (rule,) = found["NetworkPolicy", NAME]["spec"]["ingress"]
    assert rule == {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": "metadata"}]}
