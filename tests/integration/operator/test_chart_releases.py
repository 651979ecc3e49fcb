"""Test Helm releases that have only a cluster on a real API server: second releases and invalid changes."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.chart_objects import CHART, only
from tests.support.control_plane import ControlPlane, program

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(300),
    pytest.mark.slow,
]


@pytest.fixture
def install(kubernetes: ControlPlane) -> Iterator[Callable[..., str]]:
    """Return a function that applies values below `cluster` to a release, and returns Helm's error or ""."""
    helm = [program("helm"), f"--kubeconfig={kubernetes.kubeconfig}"]
    made = set()

    def one(name: str, *settings: str) -> str:
        made.add(name)
        command = [
            *helm,
            "upgrade",
            "--install",
            "--skip-crds",
            name,
            CHART,
            only("cluster"),
            *(f"--set=cluster.{each}" for each in settings),
        ]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        return done.stderr if done.returncode else ""

    yield one
    subprocess.run([*helm, "uninstall", "--ignore-not-found", *made], check=True, capture_output=True)


def names(kubernetes: ControlPlane, kind: str) -> set[str]:
    query = ("--selector=app.kubernetes.io/managed-by=Helm", "--output=jsonpath={.items[*].metadata.name}")
    return set(kubernetes.kubectl("get", kind, *query).stdout.split())


def test_second_release_derives_unique_storage_class_names(
    kubernetes: ControlPlane, install: Callable[..., str]
) -> None:
    assert install("first") == ""
    second = ("second", "name=second", "storageClasses[0].name=fast")
    assert "Choose another name with the value cluster.filesystem.name" in install(*second)
    assert "with the value cluster.storageClasses" in install("second", "name=second", "filesystem.enabled=false")
    assert install(*second, "filesystem.name=other") == ""
    assert names(kubernetes, "storageclasses") == {
        "curve-block", "curve-block-xfs", "curve-fs", "fast", "fast-xfs", "fast-fs",
    }  # fmt: skip


def test_upgrade_does_not_take_over_user_created_xfs_storage_class(
    kubernetes: ControlPlane, install: Callable[..., str], tmp_path: Path
) -> None:
    assert install("first", "xfsClass.enabled=false") == ""
    own = tmp_path / "class.yaml"
    own.write_text(
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: curve-block-xfs}, provisioner: a.b/c}"
    )
    kubernetes.kubectl("create", f"--filename={own}")
    assert install("first", "xfsClass.enabled=true") == ""
    assert "curve-block-xfs" not in names(kubernetes, "storageclasses")
    kubernetes.kubectl("delete", f"--filename={own}")
    for _ in range(2):
        assert install("first", "xfsClass.enabled=true") == ""
        assert "curve-block-xfs" in names(kubernetes, "storageclasses")


def test_upgrade_changing_immutable_values_fails_before_applying_anything(
    kubernetes: ControlPlane, install: Callable[..., str]
) -> None:
    assert install("first") == install("first", "filesystem.storageClass.mountOptions={noexec}") == ""
    for more in ((), ("filesystem.storageClass.enabled=false",)):
        assert "filesystem.name cannot change from shared" in install("first", "filesystem.name=renamed", *more)
    refusal = install("first", "filesystem.storageClass.reclaimPolicy=Retain")
    assert "reclaimPolicy of the StorageClass curve-fs cannot change" in refusal
    assert names(kubernetes, "curvefilesystems") == {"shared"}
    kubernetes.kubectl("delete", "curvefilesystem/shared", "storageclass/curve-fs")
    assert install("first", "filesystem.name=renamed") == ""
