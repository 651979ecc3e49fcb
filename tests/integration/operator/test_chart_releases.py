"""Test Helm releases of the curve-cluster chart on a real API server: second releases and invalid changes."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from curve_operator.api import kinds
from curve_operator.codegen import crd
from tests.support.control_plane import ControlPlane, program
from tests.support.waiting import WaitTimeout

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(300),
    pytest.mark.slow,
]
CHART = Path(__file__).resolve().parents[3] / "charts" / "curve-cluster"


@pytest.fixture
def install(kubernetes: ControlPlane) -> Iterator[Callable[..., str]]:
    """Return a function that installs or upgrades a release and returns Helm's error, or "" on success."""
    helm, made = [program("helm"), f"--kubeconfig={kubernetes.kubeconfig}"], set()

    def one(name: str, *settings: str, chart: Path = CHART) -> str:
        made.add(name)
        command = [*helm, "upgrade", "--install", name, chart, *(f"--set={each}" for each in settings)]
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
    assert "Choose another name with the value filesystem.name" in install(*second)
    assert "with the value storageClasses" in install("second", "name=second", "filesystem.enabled=false")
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


def test_helm_rollback_is_rejected_after_feature_level_is_raised(
    kubernetes: ControlPlane, install: Callable[..., str], tmp_path: Path
) -> None:
    def helm(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = [program("helm"), f"--kubeconfig={kubernetes.kubeconfig}", *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    definition = yaml.safe_load(crd.render(kinds.ALL[0]))
    definition["metadata"]["labels"] = {"app.kubernetes.io/managed-by": "Helm"}
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = {
        "type": "object",
        "properties": {"spec": {"type": "object", "properties": {"image": {"type": "string"}}}},
    }

    def rise_to(level: int) -> None:
        """Set the feature level and wait until the admission policy rejects or accepts the older CRD accordingly."""
        patch = json.dumps({"status": {"featureLevel": level}})
        kubernetes.kubectl("patch", "curvecluster/curve", "--subresource=status", "--type=merge", f"--patch={patch}")
        trial = ("apply", "--server-side", "--force-conflicts", "--dry-run=server", "-f", "-")
        deadline, text = time.monotonic() + 60, json.dumps(definition)
        while ("no way back" in (said := kubernetes.kubectl(*trial, text=text).stderr)) != (level > 1):
            if time.monotonic() >= deadline:
                raise WaitTimeout(said)
            time.sleep(0.2)

    older = shutil.copytree(CHART, tmp_path / "older")
    (older / "Chart.yaml").write_text("{apiVersion: v2, name: curve-cluster, version: 0.1.0}")
    assert install("first", "filesystem.enabled=false", chart=older) == ""
    assert install("first", "filesystem.enabled=true") == ""
    rendered = helm("template", CHART.with_name("curve-operator"), "--show-only=templates/protection.yaml").stdout
    policy = [each for each in yaml.safe_load_all(rendered) if "way-back" in each["metadata"]["name"]]
    kubernetes.apply(*policy)
    try:
        rise_to(2)
        assert "no way back" in helm("rollback", "first", 1).stderr
        assert names(kubernetes, "curvefilesystems") == {"shared"}
        assert install("first", "filesystem.enabled=true") == ""
        rise_to(1)
        assert helm("rollback", "first", 1).returncode == 0 and not names(kubernetes, "curvefilesystems")
    finally:
        kubernetes.kubectl("delete", "-f", "-", text=yaml.safe_dump_all(policy))
