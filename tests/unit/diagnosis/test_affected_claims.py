"""Test which PVCs a finding names when the MDS reports a problem of the volume of an object store."""

from __future__ import annotations

import pytest

from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.kube import Claim, Kubernetes
from curve_storage.diagnosis.model import Filesystem, Reason, Status, Volume
from tests.unit.diagnosis.states import cluster


@pytest.mark.parametrize("code", ["files_lost", "data_rescued"])
def test_problem_of_a_store_volume_names_the_shared_claims_of_its_file_system(code: str) -> None:
    names = ("hit", "spared")
    state = cluster(
        status=Status(reasons=[Reason(code=code, message="why", volumes=(1,))]),
        volumes=[Volume(id=number, path=f"/stores/{name}", store=name) for number, name in enumerate(names, 1)],
        filesystems=[Filesystem(id=number, name=name, stores=[name]) for number, name in enumerate(names, 1)],
        kubernetes=Kubernetes(
            claims=[Claim(namespace="shop", name=name, phase="Bound", path=f"{name}/pvc") for name in names]
        ),
    )
    assert [each.claims for each in examine([state]) if each.code == code] == [["shop/hit"]]
