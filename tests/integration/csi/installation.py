"""The chart `curve` on a control plane without nodes, with a playground as its storage.

The CSI controllers, their sidecars and the snapshot controller run as local processes, with the arguments and service
accounts of their Deployments.
"""

import asyncio
import io
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import patch

import yaml
from structlog.testing import capture_logs

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.workloads import Deployment
from curve_kubectl import restore
from curve_kubectl.client import Kubectl
from curve_operator.names import ANNOTATION_OPERATOR
from curve_storage.block.client.volume import BlockVolume
from curve_storage.cli import main as cli
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.fs.admin import lifecycle
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.proto.volumehost_pb2 import MountRequest
from curve_storage.units import GiB
from testkit.docs.guides import Guides
from testkit.installation.install import FILESYSTEM, NAMESPACE, STORAGE_CLASS, storage_class
from testkit.installation.workload import volume_snapshot
from tests.integration.fs.cluster import FsPlayground
from tests.support.chart_objects import CHART
from tests.support.control_plane import ControlPlane, program
from tests.support.waiting import WaitTimeout

CONTROLLERS = [f"persistentvolume{name}-controller" for name in ("-binder", "-protection", "claim-protection")]
BLOCK = 4096
NODE = "node1"
LONG_LEASE = ("--leader-election-lease-duration=10m", "--leader-election-renew-deadline=9m")
"""Nothing here restarts a process that has lost its lease on a busy machine."""


class LocalInstallation:
    """One Kubernetes cluster with Curve. Commands act on the default namespace.

    With `shared`, it also has the file system driver, and mounts the file system `shared`, which needs root.
    With `recover`, the controller also runs its background loops, which record the PVCs in their volumes.
    """

    def __init__(
        self,
        directory: Path,
        bucket: Path,
        stack: ExitStack,
        *,
        shared: bool,
        disks: int,
        local_pools: tuple[str, ...],
        recover: bool,
    ) -> None:
        self.directory = directory
        self.bucket = bucket
        self._stack = stack
        self.socket = directory / "csi.sock"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        playground = Playground(directory / "playground", print)
        stack.callback(lambda: asyncio.run(playground.down(delete=True)))
        options = PlaygroundOptions(
            chunkservers=disks,
            disk_size=20 * GiB,
            sparse=True,
            volumehost=shared,
            files=shared,
            backup_store=str(bucket),
            local_pools=local_pools,
        )
        self.layout = asyncio.run(playground.up(options, timeout=240))
        self.plane = stack.enter_context(ControlPlane(directory, controllers=CONTROLLERS))
        self.guides = Guides(program("kubectl"), self.plane.kubeconfig, directory)
        classes = f"--set-json=cluster.storageClasses={json.dumps([storage_class(STORAGE_CLASS, 'ext4')])}"
        registry = "--set=imageRegistry=registry.example.com"
        pools = [{"name": "default"}, {"name": "local", "local": True}]
        local = [
            f"--set-json=cluster.spec.storage.pools={json.dumps(pools)}",
            # The provisioner has no pod whose Deployment could own the capacity objects.
            "--set=csi.sidecars.provisioner.extraArgs={--capacity-ownerref-level=-1}",
        ]
        values = [registry, classes, *(local if local_pools else [])]
        assert self.helm("install", "curve", CHART, "--create-namespace", *values) == ""

        if shared:
            self.with_cluster(lambda cluster: lifecycle.create(cluster, FILESYSTEM, store="", options={}))
            (directory / FILESYSTEM).mkdir()
            mount = MountRequest(filesystem=FILESYSTEM, path=str(directory / FILESYSTEM))
            FsPlayground(playground, directory).host("MountFilesystem", mount)
        self._start_drivers(["", "fs-"] if shared else [""], recover)
        self._start_container("curve-snapshot-controller", "snapshot-controller", "snapshot-controller")

    def _start_drivers(self, prefixes: list[str], recover: bool) -> None:
        sockets = {prefix: self.directory / f"{prefix}csi.sock" for prefix in prefixes}
        options = [f"--{prefix}endpoint=unix:{socket}" for prefix, socket in sockets.items()]
        wanted = ("--replication", "--cluster-resource", *(["--recover"] if recover else []))
        options += [each for each in self._arguments("curve-csi-controller", "driver") if each.startswith(wanted)]
        options += [f"--client={self.layout.client_file}", f"--node={NODE}"]
        kubeconfig = self.kubeconfig("curve-csi-controller")
        self.start("driver", sys.executable, "-m", "curve_csi", "controller", *options, KUBECONFIG=kubeconfig)
        for prefix, socket in sockets.items():
            self.until("the driver listens", socket.exists)
            for name in ("provisioner", "snapshotter"):
                self._start_container("curve-csi-controller", prefix + name, f"csi-{name}", f"--csi-address={socket}")

    def start(self, name: str, *command: str | Path, **environment: str) -> None:
        """Start a process that runs until the installation is removed."""
        with (self.directory / f"{name}.out").open("wb") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env={**os.environ, **environment})
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self._processes[name] = process

    def stop(self, name: str) -> None:
        self._processes[name].kill()
        self._processes[name].wait()

    def start_operator(self) -> None:
        arguments = (*self._arguments("curve-operator", "operator"), "--http=127.0.0.1:0", "--image=curve:1")
        kubeconfig = self.kubeconfig("curve-operator")
        # The playground replaces these, and reconciling them would only cost time. The drivers read the CurveCluster.
        self.kubectl("delete", "curvefilesystems", "--all", "-n", NAMESPACE)
        ignored = {"metadata": {"annotations": {ANNOTATION_OPERATOR: "other/operator"}}, "spec": {"backup": None}}
        self.kubectl("patch", "curvecluster/curve", "-n", NAMESPACE, "--type=merge", f"--patch={json.dumps(ignored)}")
        self.start("operator", sys.executable, "-m", "curve_operator.main", *arguments, KUBECONFIG=kubeconfig)

    def _start_container(self, deployment: str, name: str, binary: str, *more: str) -> None:
        arguments = (*self._arguments(deployment, name), f"--kubeconfig={self.kubeconfig(deployment)}", *more)
        self.start(name, program(binary), *arguments, *LONG_LEASE, NAMESPACE=NAMESPACE)

    def _arguments(self, deployment: str, name: str) -> list[str]:
        pod = self.get("deployment", deployment, "-n", NAMESPACE)["spec"]["template"]["spec"]
        (arguments,) = [each["args"] for each in pod["containers"] if each["name"] == name]
        return [each.replace("$(NAMESPACE)", NAMESPACE).replace("$(POD_NAMESPACE)", NAMESPACE) for each in arguments]

    def kubeconfig(self, account: str) -> str:
        """Return the path of a kubeconfig with the permissions of a service account."""
        path = self.directory / f"{account}.conf"
        if not path.exists():
            config = yaml.safe_load(self.plane.kubeconfig.read_text())
            config["users"][0]["user"] = {"token": self.kubectl("create", "token", account, "-n", NAMESPACE).strip()}
            path.write_text(json.dumps(config))
        return str(path)

    def helm(self, *arguments: str | Path) -> str:
        """Run Helm and return its error output, or "" on success."""
        command = [program("helm"), f"--kubeconfig={self.plane.kubeconfig}", f"--namespace={NAMESPACE}", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
        return done.stderr if done.returncode else ""

    def kubectl(self, *arguments: str) -> str:
        done = self.plane.kubectl(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def until(self, what: str, done: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not done():
            if time.monotonic() >= deadline:
                raise WaitTimeout(f"never: {what}\n{self.kubectl('get', 'events', '--field-selector=type=Warning')}")
            time.sleep(0.5)

    def volume_of(self, claim: str) -> str:
        """Wait until a PVC, given as [NAMESPACE/]NAME, is bound, and return the name of its PersistentVolume."""
        namespace, _, name = claim.rpartition("/")
        query = ("pvc", name, f"--namespace={namespace or 'default'}")
        self.until(f"PVC {claim} is bound", lambda: self.get(*query)["status"]["phase"] == "Bound")
        return self.get(*query)["spec"]["volumeName"]

    def content_of(self, name: str) -> dict[str, Any]:
        """Wait until a VolumeSnapshot is ready, and return its VolumeSnapshotContent."""
        self.until(f"{name} is ready", lambda: self.get("vs", name).get("status", {}).get("readyToUse"))
        return self.get("vsc", self.get("vs", name)["status"]["boundVolumeSnapshotContentName"])

    def import_snapshot(self, name: str, content: dict[str, Any]) -> None:
        """Create a pre-provisioned VolumeSnapshot for the handle of a former VolumeSnapshotContent."""
        snapshot = {**volume_snapshot(name, ""), "spec": {"source": {"volumeSnapshotContentName": name}}}
        source = {"snapshotHandle": content["status"]["snapshotHandle"]}
        spec = {**content["spec"], "source": source, "volumeSnapshotRef": snapshot["metadata"]}
        self.plane.apply({**content, "metadata": {"name": name}, "spec": spec}, snapshot)

    def await_uninstall_refusal(self, reason: str) -> None:
        probe = ("delete", "configmap/curve-uninstall-guard", "-n", NAMESPACE, "--dry-run=server")
        self.until("the guard gives the reason", lambda: reason in self.plane.kubectl(*probe).stderr)
        assert f"cannot uninstall curve: {reason}" in self.helm("uninstall", "curve")

    def curve(self, *arguments: str) -> Any:
        """Run a `curve` command, and return its JSON output. A process for each would take much longer."""
        # Log entries would otherwise be mixed into the output.
        with capture_logs(), redirect_stdout(io.StringIO()) as output:
            cli.app([*arguments, "--output=json", f"--config={self.layout.client_file}"], standalone_mode=False)
        return json.loads(output.getvalue())

    def restore(self, request: restore.Request, seconds: float = 120) -> dict[str, str]:
        """Do what `kubectl curve restore` does, although no pod runs, and return the result for each PVC."""
        pod = from_manifest(Deployment, self.get("deployment", "curve-csi-controller", "-n", NAMESPACE)).spec.template
        kubectl = Kubectl([f"--kubeconfig={self.plane.kubeconfig}"], NAMESPACE)
        with patch.dict(os.environ, PATH=f"{program('kubectl').parent}:{os.environ['PATH']}"):
            done = restore.run(kubectl, self.curve, restore.find_drivers([pod]), request, seconds, dry_run=False)
        return {each.source.name: each.result for each in done}

    def file_in(self, claim: str) -> Path:
        """Return the path of a file in a shared PVC."""
        directory = self.directory / FILESYSTEM / self.volume_of(claim)
        self.until("the mount sees the directory", directory.exists)
        return directory / "file"

    def write(self, claim: str, text: str, offset: int = 0) -> None:
        """Write one block of a PVC."""
        self._use(claim, lambda volume: volume.write(offset, text.encode().ljust(BLOCK)))

    def read(self, claim: str) -> str:
        """Return the text in the first block of a PVC."""
        return bytes(self._use(claim, lambda volume: volume.read(0, BLOCK))).decode().strip()

    def _use(self, claim: str, action: Callable[[BlockVolume], Any]) -> Any:
        path = f"/csi/{self.volume_of(claim)}"

        async def use(cluster: Cluster) -> Any:
            volume = await BlockVolume.open(cluster, path=path, timeout=60.0)
            try:
                return await action(volume)
            finally:
                await volume.close()

        return self.with_cluster(use)

    def with_cluster(self, action: Callable[[Cluster], Any]) -> Any:
        """Await the result of a function that takes a connection to the playground."""

        async def connected() -> Any:
            cluster = Cluster(load_client_config(self.layout.client_file), deadline=60.0)
            try:
                return await action(cluster)
            finally:
                await cluster.close()

        return asyncio.run(connected())


@contextmanager
def installed(
    directory: Path,
    bucket: Path,
    *,
    shared: bool = False,
    disks: int = 3,
    local_pools: tuple[str, ...] = (),
    recover: bool = False,
) -> Iterator[LocalInstallation]:
    """Provide an installation, then delete it with its disks and check that no process lacked a permission."""
    with ExitStack() as stack:
        yield LocalInstallation(
            directory, bucket, stack, shared=shared, disks=disks, local_pools=local_pools, recover=recover
        )
    lines = [line for log in directory.glob("*.out") for line in log.read_text().splitlines()]
    assert not [line for line in lines if "is forbidden: User" in line or "unknown field" in line][:5]
