"""Run the smoke test on the oldest release of Kubernetes that the chart accepts, in a cluster of its own."""

import json
import sys

import pytest

from testkit.testcluster.command import run
from testkit.testcluster.images import conda
from testkit.testcluster.paths import REPOSITORY

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(2400)]


def python(module: str, *arguments: str) -> str:
    command = [sys.executable, "-m", module, *arguments]
    return run(command, env={"CURVE_BOX_NAME": "curve-box-oldest"}, cwd=REPOSITORY, timeout=2100)


def test_smoke_test_passes_on_oldest_kubernetes() -> None:
    (version,) = {f"v{package.version}" for package in conda.OLDEST_KUBERNETES}
    python("e2e.smoke", "down")
    try:
        python("e2e.smoke", "up", "--oldest-kubernetes")
        assert json.loads(python("e2e.testcluster", "kubectl", "get", "--raw=/version"))["gitVersion"] == version
        nodes = json.loads(python("e2e.testcluster", "kubectl", "get", "nodes", "-o", "json"))["items"]
        assert {node["status"]["nodeInfo"]["kubeletVersion"] for node in nodes} == {version}
    finally:
        python("e2e.smoke", "down")
