"""Test which PVCs a finding names when the MDS reports a problem of a file system or of its object store."""

import pytest

from curve_storage.diagnosis.findings import examine
from curve_storage.diagnosis.kube import Claim, Kubernetes
from curve_storage.diagnosis.model import Filesystem, Reason, Status, Volume
from tests.unit.diagnosis.states import cluster


@pytest.mark.parametrize("code", ["files_lost", "data_rescued"])
@pytest.mark.parametrize("volumes", [(), (1,)])
def test_problem_of_a_file_system_names_only_its_shared_claims(code: str, volumes: tuple[int, ...]) -> None:
    names = ("hit", "spared")
    state = cluster(
        status=Status(reasons=[Reason(code=code, message="why", volumes=volumes, filesystems=("hit",))]),
        volumes=[Volume(id=number, path=f"/stores/{name}", store=name) for number, name in enumerate(names, 1)],
        filesystems=[Filesystem(id=number, name=name, stores=[name]) for number, name in enumerate(names, 1)],
        kubernetes=Kubernetes(
            claims=[Claim(namespace="shop", name=name, phase="Bound", path=f"{name}/pvc") for name in names]
        ),
    )
    assert [each.claims for each in examine([state]) if each.code == code] == [["shop/hit"]]
