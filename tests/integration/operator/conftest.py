"""Fixtures for the operator's tests, which share one control plane and must use unique object names in it."""

import json
from collections.abc import Iterator

import pytest

from curve_operator.api import crd
from curve_operator.api import kinds as resources
from curve_operator.controllers.cluster import earlier_data
from tests.support.control_plane import ControlPlane


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a Kubernetes control plane with the CRDs and three Nodes for the whole session."""
    with ControlPlane(tmp_path_factory.mktemp("control-plane")) as plane:
        nodes = [{"apiVersion": "v1", "kind": "Node", "metadata": {"name": f"n{index}"}} for index in range(3)]
        plane.apply(*map(crd.render, resources.ALL), *nodes)
        done = plane.kubectl("wait", "--for=condition=Established", "crd", "--all")
        assert done.returncode == 0, done.stderr
        yield plane


@pytest.fixture(autouse=True)
def no_survey(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let new clusters start without the Jobs that look for earlier data, which nothing would run here."""
    monkeypatch.setattr(earlier_data, "read_surveys", lambda settings, observed: None)


@pytest.fixture(autouse=True)
def nothing_left(kubernetes: ControlPlane) -> Iterator[None]:
    """Delete all Curve resources after each test, because a leftover cluster would keep its disks claimed."""
    yield
    # A leftover StorageClass would make a later chart installation fail.
    kubernetes.kubectl("delete", "storageclass/curve-block", "--ignore-not-found")
    kinds = ",".join(f"{each.plural}.operator.curve.io" for each in resources.ALL)
    kubernetes.kubectl("delete", kinds, "--all", "--all-namespaces", "--wait=false")
    for item in json.loads(kubernetes.kubectl("get", kinds, "-A", "-o", "json").stdout)["items"]:
        place = (item["kind"], "-n", item["metadata"]["namespace"], item["metadata"]["name"])
        kubernetes.kubectl("patch", *place, "--type=merge", '--patch={"metadata":{"finalizers":null}}')
