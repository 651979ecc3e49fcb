"""Test, upgrade and roll back the Helm release, as the README and the guides describe."""

import pytest

from testkit.installation.install import NAMESPACE, RELEASE, Installation
from testkit.testcluster.cluster import KubeCluster

pytestmark = [pytest.mark.box, pytest.mark.timeout(1200), pytest.mark.slow]


def test_helm_test_uses_both_drivers(box: KubeCluster, installation: Installation) -> None:
    assert "Succeeded" in box.helm("test", RELEASE, "--namespace", NAMESPACE, "--timeout=4m")
    events = box.get("events", "-n", NAMESPACE, "--field-selector=reason=ProvisioningSucceeded")["items"]
    assert {event["source"]["component"].partition(".")[0] for event in events} == {"block", "fs"}


def test_upgrade_applies_the_crds_and_can_be_rolled_back(box: KubeCluster, installation: Installation) -> None:
    definition = "crd/curvesnapshotschedules.operator.curve.io"
    path = "/spec/names/categories"
    box.kubectl("patch", definition, "--type=json", f'--patch=[{{"op": "remove", "path": "{path}"}}]')
    installation.release()
    assert box.get(definition)["spec"]["names"]["categories"] == ["storage"]
    box.helm("rollback", RELEASE, "--namespace", NAMESPACE)
    box.wait("CurveCluster healthy", installation.healthy, 300)
