"""Enable the dashboard, reach it as `make up` and `kubectl curve dashboard` do, and disable it again."""

import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from curve_storage.diagnosis.bundle import read_bundle
from curve_storage.diagnosis.model import NO_BACKUP_STORE
from testkit.installation.install import NAMESPACE, Installation
from testkit.installation.workload import DEFAULT, Workload, claim
from testkit.testcluster.cluster import KubeCluster

pytestmark = [
    pytest.mark.box,
    pytest.mark.timeout(900),
    pytest.mark.slow,
]
NAME = "shown"


@pytest.fixture
def link(box: KubeCluster, installation: Installation) -> Iterator[str]:
    """Provide the link that `make up` prints, a claim, and a ServiceAccount that may view its namespace."""
    spec = installation.values["cluster"]["spec"]
    spec["dashboard"] = {"enabled": True}
    try:
        installation.release()
        box.apply(claim(NAME))
        box.kubectl(
            "create", "rolebinding", NAME, "-n", DEFAULT, "--clusterrole=view", "--serviceaccount=default:default"
        )
        yield installation.open_dashboard()
    finally:
        del spec["dashboard"]
        installation.release()
        Workload(box).delete(f"rolebinding/{NAME}", f"pvc/{NAME}")
    objects = ("deployments,services,secrets", "-n", NAMESPACE, "-l", "app.kubernetes.io/component=dashboard")
    box.wait("dashboard removed", lambda: not box.get(*objects)["items"], every=1)


@contextmanager
def forwarded(box: KubeCluster, *options: str) -> Iterator[str]:
    """Run `kubectl curve dashboard`, and provide the link that it prints."""
    environment = {**os.environ, "KUBECONFIG": str(box.kubeconfig), "PATH": f"{box.paths.bin}:{os.environ['PATH']}"}
    command = [sys.executable, "-m", "curve_kubectl.main", "dashboard", *options]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip()
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def fetch(link: str, path: str) -> bytes:
    address, _, token = link.partition("/login#token=")
    request = urllib.request.Request(address + path, headers={"Authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as reply:
        return bytes(reply.read())


def test_viewer_sees_the_cluster_and_tenants_only_their_claims(box: KubeCluster, link: str, tmp_path: Path) -> None:
    def is_complete() -> bool:
        """Return whether the pod's certificate and RBAC have let it read everything, including the claim's volume."""
        try:
            (tmp_path / "bundle").write_bytes(fetch(link, "/support-bundle"))
        except OSError as error:
            # kube-proxy learns of the pod a moment after it has become ready.
            print(error)
            return False
        state = read_bundle(tmp_path / "bundle")[-1]
        assert state.kubernetes is not None
        unknown = {*state.unknown.values(), *state.kubernetes.unknown.values()} - {NO_BACKUP_STORE}
        scraped = {each.target.component for each in state.scrapes if each.series}
        print(f"{unknown=} {scraped=}")
        has_volume = any(each.claim == NAME and each.id for each in state.volumes)
        return has_volume and not unknown and scraped >= {"mds", "chunkserver", "metaserver", "volumehost"}

    box.wait("the dashboard knows the cluster", is_complete, every=1)
    # This also shows that the image contains the templates.
    assert NAME.encode() in fetch(link, "/claims")

    with forwarded(box, "--service-account=default/default") as tenant:
        rows = json.loads(fetch(tenant, "/api/v1/claims"))["claims"]["rows"]
        assert {row["volume"]["namespace"] for row in rows} == {DEFAULT}
        with pytest.raises(urllib.error.HTTPError, match="403"):
            fetch(tenant, "/nodes")

    stranger = box.kubectl("create", "token", "default", "-n", "kube-public").strip()
    for token, status in ((stranger, "404"), ("invented", "401")):
        with pytest.raises(urllib.error.HTTPError, match=status):
            fetch(f"{link.partition('=')[0]}={token}", f"/api/v1/claim?name={DEFAULT}/{NAME}")
