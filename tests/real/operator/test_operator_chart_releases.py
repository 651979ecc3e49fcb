"""Releases of the chart curve-cluster on a real API server: a second one, and upgrades that cannot work."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from control_plane import ControlPlane, program

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300), pytest.mark.turns(3, "charts/curve-cluster")]
CHART = Path(__file__).resolve().parents[3] / "charts" / "curve-cluster"


@pytest.fixture
def install(kubernetes: ControlPlane) -> Iterator[Callable[..., str]]:
    """Installs or upgrades the release of this name; why that has failed, or nothing."""
    helm, made = [program("helm"), f"--kubeconfig={kubernetes.kubeconfig}"], set()

    def one(name: str, *settings: str) -> str:
        made.add(name)
        command = [*helm, "upgrade", "--install", name, CHART, *(f"--set={each}" for each in settings)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        return done.stderr if done.returncode else ""

    yield one
    subprocess.run([*helm, "uninstall", "--ignore-not-found", *made], check=True, capture_output=True)


def names(kubernetes: ControlPlane, kind: str) -> set[str]:
    query = ("--selector=app.kubernetes.io/managed-by=Helm", "--output=jsonpath={.items[*].metadata.name}")
    return set(kubernetes.kubectl("get", kind, *query).stdout.split())


def test_a_second_release_needs_no_name_for_its_class_of_files(
    kubernetes: ControlPlane, install: Callable[..., str]
) -> None:
    assert install("first") == ""
    second = ("second", "name=second", "storageClasses[0].name=fast")
    assert "Choose another name with the value filesystem.name" in install(*second)
    assert "with the value storageClasses" in install("second", "name=second", "filesystem.enabled=false")
    assert install(*second, "filesystem.name=other") == ""
    assert names(kubernetes, "storageclasses") == {
        "curve-block", "curve-block-xfs", "curve-fs", "fast", "fast-xfs", "fast-fs",
    }  # fmt: skip


def test_an_upgrade_leaves_a_class_with_xfs_that_somebody_has_made(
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


def test_what_cannot_change_is_refused_before_anything_has(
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


def test_a_file_system_stays_on_the_claim_that_it_was_made_on(
    kubernetes: ControlPlane, install: Callable[..., str]
) -> None:
    """The chart once gave it the first of its classes."""
    first = ("first", "storageClasses[0].name=fast")
    assert install(*first, "filesystem.spec.objectServer.storageClassName=fast") == install(*first) == ""
    query = "--output=jsonpath={.spec.objectServer.storageClassName}"
    assert kubernetes.kubectl("get", "curvefilesystem/shared", query).stdout == "fast"
