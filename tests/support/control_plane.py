"""A Kubernetes control plane without nodes: etcd, the API server and controllers on loopback, plus fake kubelets."""

import asyncio
import json
import os
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest
import yaml

from curve_kube.client import KubeClient
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.model.observed import component_of, ready_since
from curve_storage.errors import NotFound
from testkit.testcluster.kubernetes import control_plane, pki
from tests.support.etcd_cluster import EtcdCluster
from tests.support.kube_objects import list_manifests
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

START_TIMEOUT = 120.0
CONTROLLERS = ",".join(
    f"{name}-controller"
    for name in (
        "garbage-collector",
        "statefulset",
        "deployment",
        "replicaset",
        "serviceaccount",
        "namespace",
        "disruption",
    )
)
UNTHROTTLED = ("--kube-api-qps=1000", "--kube-api-burst=1000")


def program(name: str) -> Path:
    """Find a program through $CURVE_<NAME>, the `make tools` cache or PATH, and fail the test if it is missing."""
    cache = Path(os.environ.get("CURVE_CACHE") or Path.home() / ".cache" / "curve")
    for candidate in (os.environ.get(f"CURVE_{name.upper().replace('-', '_')}"), cache / "bin" / name):
        if candidate and Path(candidate).exists():
            return Path(candidate)
    found = shutil.which(name)
    if found:
        return Path(found)
    pytest.fail(f"{name} is not installed: run `make tools`", pytrace=False)


class ControlPlane:
    """A context manager that runs the control plane. `kubeconfig` grants administrator access."""

    def __init__(self, directory: Path, *, flags: Sequence[str] = (), controllers: Sequence[str] = ()) -> None:
        """Prepare a control plane in a directory, with additional API server options and controllers."""
        self._controllers = [CONTROLLERS, "clusterrole-aggregation-controller", *controllers]
        self._flags = flags
        self.kubeconfig = directory / "kubeconfig"
        self._folder = directory
        program("etcd")
        self._etcd = EtcdCluster(directory / "etcd")
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> ControlPlane:
        server = program("kube-apiserver")
        manager = program("kube-controller-manager")
        (port,) = free_ports(1)
        url = f"https://127.0.0.1:{port}"
        credentials = self._folder / "credentials"
        authority, admin = control_plane.write_credentials(credentials, url)
        pki.write_secret(self.kubeconfig, pki.kubeconfig(url, authority.certificate, admin))
        self._etcd.directory.mkdir()
        self._etcd.__enter__()
        try:
            etcd = f"http://{self._etcd.endpoints[0]}"
            command = control_plane.apiserver(server, credentials, etcd=etcd, address="127.0.0.1", port=port)
            # No pod needs the API server's endpoints, and no controller runs that would remove a new node's not-ready
            # taint.
            extra = ["--endpoint-reconciler-type=none", "--disable-admission-plugins=TaintNodesByCondition"]
            self._start("kube-apiserver", [*command, "--bind-address=127.0.0.1", *extra, *self._flags])
            self.wait(lambda: self.kubectl("get", "--raw", "/readyz").returncode == 0)
            command = control_plane.manager(manager, credentials)
            controllers = f"--controllers={','.join(self._controllers)}"
            self._start("kube-controller-manager", [*command, "--secure-port=0", controllers, *UNTHROTTLED])
            self.wait(lambda: self.kubectl("get", "serviceaccount", "default").returncode == 0)
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # Kill the processes, because their data is discarded and the API server shuts down slowly.
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()
        self._etcd.stop()

    def kubectl(self, *arguments: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run kubectl with `text` as standard input, without checking its exit status."""
        command = [str(program("kubectl")), f"--kubeconfig={self.kubeconfig}", *arguments]
        return subprocess.run(command, input=text, capture_output=True, text=True, timeout=90, check=False)

    def apply(self, *documents: Mapping[str, Any] | str) -> None:
        """Apply Kubernetes objects, given as dictionaries or YAML strings."""
        text = "\n---\n".join(each if isinstance(each, str) else json.dumps(each) for each in documents)
        done = self.kubectl("apply", "--server-side", "-f", "-", text=text)
        assert done.returncode == 0, done.stderr

    def finish_surveys(self, namespace: str) -> None:
        """Wait for the Jobs that precede a new cluster's daemons, and let them report that their nodes are empty."""

        def list_jobs() -> Any:
            selector = f"--selector={names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"
            return json.loads(self.kubectl("get", "jobs", "-n", namespace, selector, "-o", "json").stdout)["items"]

        # The operator writes the status after it has created all Jobs.
        self.wait(lambda: "EarlierData" in self.kubectl("get", "curveclusters", "-n", namespace, "-o", "json").stdout)
        for job in list_jobs():
            name = job["metadata"]["name"]
            template = job["spec"]["template"]
            metadata = {"name": name, "namespace": namespace, "labels": template["metadata"]["labels"]}
            self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]})
            ended = {"terminated": {"exitCode": 0, "message": "{}"}}
            status = {"status": {"phase": "Succeeded", "containerStatuses": [{"name": "wipe", "state": ended}]}}
            patch = ("--subresource=status", "--type=merge", f"--patch={json.dumps(status)}")
            done = self.kubectl("patch", "pod", name, "-n", namespace, *patch)
            assert done.returncode == 0, done.stderr

    def _start(self, name: str, command: list[str]) -> None:
        with (self._folder / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def wait(self, done: Callable[[], object]) -> None:
        """Wait until `done` returns a true value. Raise WaitTimeout after START_TIMEOUT, and fail if a server ends."""
        deadline = time.monotonic() + START_TIMEOUT
        while not done():
            for name, process in self._processes.items():
                log = (self._folder / f"{name}.log").read_text(errors="replace")[-2000:]
                assert process.poll() is None, f"{name} has ended: {log}"
                if time.monotonic() >= deadline:
                    raise WaitTimeout(f"{name}: {log}")
            time.sleep(0.2)


@asynccontextmanager
async def kubelets(kube: KubeClient) -> AsyncIterator[None]:
    """Mark the operator's pods as running and ready while the block runs.

    MDS pods are skipped because nothing would answer their RPCs, and so are pods whose image name contains "bad".
    """

    async def mark_pods_ready() -> None:
        while True:
            for pod in await list_manifests(kube, Pod, "", f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"):
                image = pod["spec"]["containers"][0]["image"]
                if (
                    ready_since(from_manifest(Pod, pod)) is None
                    and "bad" not in image
                    and component_of(from_manifest(Pod, pod)) != "mds"
                ):
                    await start(pod["metadata"])
            await asyncio.sleep(0.1)

    async def start(metadata: Mapping[str, Any]) -> None:
        stamp = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": stamp}
        status = {"status": {"phase": "Running", "conditions": [ready]}}
        # The pod may have been deleted in the meantime.
        with suppress(NotFound):
            await kube.patch(Pod, metadata["name"], metadata["namespace"], status, subresource="status")

    task = asyncio.create_task(mark_pods_ready())
    try:
        yield
    finally:
        assert not task.done(), task.exception()
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def resource(name: str, spec: Any, kind: str = "CurveCluster") -> str:
    document = {
        "apiVersion": "operator.curve.io/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "default"},
        "spec": yaml.safe_load(spec) if isinstance(spec, str) else spec,
    }
    return json.dumps(document)
