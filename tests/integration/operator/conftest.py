"""`kubernetes` is one control plane for the session, with the CRDs and three nodes: use names of your own in it."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from curve_operator.api import kinds as resources
from curve_operator.codegen import crd
from tests.support.control_plane import ControlPlane


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with ControlPlane(tmp_path_factory.mktemp("control-plane")) as plane:
        nodes = [{"apiVersion": "v1", "kind": "Node", "metadata": {"name": f"n{index}"}} for index in range(3)]
        plane.make(*map(crd.render, resources.ALL), *nodes)
        done = plane.kubectl("wait", "--for=condition=Established", "crd", "--all")
        assert done.returncode == 0, done.stderr
        yield plane


@pytest.fixture(autouse=True)
def nothing_left(kubernetes: ControlPlane) -> Iterator[None]:
    """Clusters that exist lay claim to disks, so that those of other tests would be refused."""
    yield
    kubernetes.kubectl("delete", "storageclass/curve-block", "--ignore-not-found")  # a chart would not install over it
    kinds = ",".join(f"{each.plural}.operator.curve.io" for each in resources.ALL)
    kubernetes.kubectl("delete", kinds, "--all", "--all-namespaces", "--wait=false")
    for item in json.loads(kubernetes.kubectl("get", kinds, "-A", "-o", "json").stdout)["items"]:
        place = (item["kind"], "-n", item["metadata"]["namespace"], item["metadata"]["name"])
        kubernetes.kubectl("patch", *place, "--type=merge", '--patch={"metadata":{"finalizers":null}}')
