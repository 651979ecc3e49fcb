"""Install and use the wheel and the chart that a release publishes.

As for a user, the newest dependencies are installed from the package index, and not those of the lock file. The image
is tested by e2e/tests/test_dockerfile.py, and the site by tests/unit/docs/test_site.py.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from curve_storage.playground.layout import find_etcd
from scripts import release
from scripts.setup_venv import uv_environment
from tests.integration.operator.test_release_lifecycle import CLASSES, Namespace, until
from tests.support.control_plane import ControlPlane, program

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(1200), pytest.mark.slow]
VERSION = release.read_version()
REGISTRY = "registry.example.com/team"


class Installation:
    """A new virtual environment with the wheel. Its programs cannot see the checkout."""

    def __init__(self, directory: Path, requirement: str) -> None:
        self.directory = directory
        self.bin = directory / "venv" / "bin"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "CURVE_"))}
        self.environment = inherited | {"PATH": f"{self.bin}:{program('kubectl').parent}:{os.defpath}"}
        self.run(sys.executable, "-m", "venv", "--without-pip", self.bin.parent)
        settings = uv_environment(self.run(sys.executable, "-m", "pip", "config", "list"), self.environment)
        install = ("pip", "install", "--quiet", "--python", self.bin / "python", requirement)
        self.run(sys.executable, "-m", "uv", *install, **settings)

    def run(self, *command: str | Path, fails: bool = False, **variables: str) -> str:
        """Run a command, and return its output, or its error output if it must fail."""
        environment = self.environment | variables
        done = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=900)
        assert bool(done.returncode) == fails and "Traceback" not in done.stderr, done.stdout + done.stderr
        return done.stderr if fails else done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return release.build_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def client(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(tmp_path_factory.mktemp("client"), str(wheel))


@pytest.fixture(scope="module")
def server(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    return Installation(tmp_path_factory.mktemp("server"), f"{wheel}[server]")


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the package's cleanup, because the only test with a control plane has its own."""


@pytest.fixture
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with ControlPlane(tmp_path_factory.mktemp("artifacts-plane")) as started:
        yield started


def test_commands_report_the_version_and_the_missing_extra(client: Installation) -> None:
    assert VERSION in client.run("curve", "--version")
    for daemon in ("curve-mds", "curve-operator", "curve-csi"):
        assert "needs Curve's server packages" in client.run(daemon, "--help", fails=True)


def test_wheel_runs_a_cluster_and_its_client_needs_no_extra(server: Installation, client: Installation) -> None:
    # The paths of the playground's sockets must be short.
    with tempfile.TemporaryDirectory() as directory:
        variables = {"CURVE_PLAYGROUND": directory, "CURVE_ETCD": str(find_etcd())}
        try:
            server.run("curve", "playground", "up", **variables)
            client.run("curve", "volume", "create", "/from-wheel", "--size=1Gi", **variables)
            assert "/from-wheel" in client.run("curve", "volume", "list", **variables)
        finally:
            server.run("curve", "playground", "down", "--delete", **variables)


def test_chart_is_installed_and_works_with_the_operator_and_the_plugin_of_the_wheel(
    server: Installation, client: Installation, plane: ControlPlane, tmp_path: Path
) -> None:
    for name in ("n0", "n1", "n2"):
        labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
        plane.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}})
    site = Namespace(plane, "curve-system", tmp_path)
    image = f"{REGISTRY}/curve:{VERSION}"

    assert site.helm("install", "curve", release.package_chart(program("helm"), REGISTRY, tmp_path)) == ""

    assert site.names("storageclasses") == CLASSES
    pod = json.loads(site.kubectl("get", "deployment/curve-operator", "--output=json"))["spec"]["template"]["spec"]
    assert pod["containers"][0]["image"] == image

    config = yaml.safe_load(plane.kubeconfig.read_text())
    config["users"][0]["user"] = {"token": site.kubectl("create", "token", pod["serviceAccountName"]).strip()}
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    options = (f"--namespace={site.name}", f"--lease-namespace={site.name}", "--http=127.0.0.1:0", f"--image={image}")
    environment = server.environment | {"KUBECONFIG": str(tmp_path / "kubeconfig")}
    with subprocess.Popen(["curve-operator", *options], cwd=server.directory, env=environment) as operator:
        try:
            plane.finish_surveys(site.name)
            until("the operator has created etcd", lambda: any("etcd" in each for each in site.names("statefulsets")))
        finally:
            operator.kill()

    claim = {
        "accessModes": ["ReadWriteMany"],
        "storageClassName": "curve-fs",
        "resources": {"requests": {"storage": 1}},
    }
    metadata = {"name": "data", "namespace": "default"}
    plane.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim})
    # The exit status is not checked, because it depends on what the plugin finds in a cluster without kubelets.
    explain = "kubectl curve explain pvc/data -n default -o json; true"
    (found,) = json.loads(client.run("sh", "-c", explain, KUBECONFIG=str(plane.kubeconfig)))
    assert "controller_down" in [each["code"] for each in found["causes"]]
