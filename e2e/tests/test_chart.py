"""Install, test, upgrade and uninstall the umbrella chart, as the README and the guides describe."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from e2e.smoke.install import CHARTS, CLUSTER, NAMESPACE, Installation
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.progress import Progress

pytestmark = [pytest.mark.box, pytest.mark.timeout(1200), pytest.mark.slow]


def test_one_release_serves_both_storage_classes_and_uninstalls_cleanly(box: KubeCluster, tmp_path: Path) -> None:
    installation = Installation(box, Progress())
    if installation.has_operator():
        pytest.skip("the test cluster already has an installation; run `make down` first")
    values: dict[str, Any] = {chart.removeprefix("curve-"): each for chart, each in installation.values.items()}
    (tmp_path / "values.json").write_text(json.dumps(values))
    release = ("curve", CHARTS / "curve", "--namespace", NAMESPACE, "--values", tmp_path / "values.json")

    box.helm("install", *release, "--create-namespace")
    box.wait("CurveCluster healthy", installation.healthy, 300, extend=True)
    installation.await_filesystem()
    assert "Succeeded" in box.helm("test", "curve", "--namespace", NAMESPACE, "--timeout=4m")
    events = box.get("events", "-n", NAMESPACE, "--field-selector=reason=ProvisioningSucceeded")["items"]
    assert {event["source"]["component"].partition(".")[0] for event in events} == {"block", "fs"}

    # The upgrade succeeds only if the Job that applies the CRDs does.
    box.helm("upgrade", *release)

    # Delete the data too, so that the next tests can create a new cluster on these nodes.
    confirmed = json.dumps({"spec": {"cleanupConfirm": "Confirm"}})
    box.kubectl("patch", "curvecluster", CLUSTER, "-n", NAMESPACE, "--type=merge", "-p", confirmed)
    # Retry, because the chart refuses until the test's volumes have been deleted.
    box.wait("release uninstalled", lambda: box.helm("uninstall", "curve", "--namespace", NAMESPACE), 400, every=5)
    assert not box.get("curvecluster", "-n", NAMESPACE)["items"]
    box.wait("all pods gone", lambda: not box.get("pods", "-n", NAMESPACE)["items"], 180)
    # Helm keeps the CRDs, and the operator's own chart, which the other tests use, cannot adopt them.
    box.kubectl("delete", "--filename", CHARTS / "curve" / "crds")
