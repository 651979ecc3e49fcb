"""Start, stop and access the test cluster. Tests and the command line both use `KubeCluster`."""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from curve_storage.errors import Aborted, DeadlineExceeded, FailedPrecondition, NotFound
from testkit.testcluster import packages, pods, preflight, tools
from testkit.testcluster.command import Argument, CommandFailed, run
from testkit.testcluster.host import cgroups, loop_devices, network, root_disk
from testkit.testcluster.host.network import NodeNetwork
from testkit.testcluster.host.state import State, StateFile, boot_id, cluster_lock, image_cache_lock, start_time
from testkit.testcluster.host.supervisor import ProcessSpec
from testkit.testcluster.host.supervisor_client import SupervisorClient, start_supervisor
from testkit.testcluster.host.teardown import tear_down
from testkit.testcluster.images import catalog, conda, dockerfile
from testkit.testcluster.images.catalog import Archive
from testkit.testcluster.images.preload import SeedImageStore
from testkit.testcluster.kubernetes import api_reader, control_plane, pki
from testkit.testcluster.kubernetes.node import Node
from testkit.testcluster.node_operations import ClusterNode
from testkit.testcluster.paths import MANIFESTS, ClusterPaths
from testkit.testcluster.progress import Progress

API_PORT = 16443
API_TIMEOUT = 120.0
NODE_TIMEOUT = 180.0
POD_POLL_INTERVAL = 5.0
SUPERVISOR_GROUP = "supervisor"


@dataclass(frozen=True)
class _Layout:
    """The properties of a new cluster. `disk_size` is in bytes, and `KubeCluster.up` describes the others."""

    nodes: int
    zones: int
    stopped_nodes: int
    disk_size: int
    oldest_kubernetes: bool
    recent_runtime: bool

    def apply_to(self, node: Node) -> Node:
        zone = f"z{(node.net.number - 1) % self.zones + 1}" if self.zones else ""
        return replace(node, zone=zone, oldest_kubernetes=self.oldest_kubernetes, recent_runtime=self.recent_runtime)


class KubeCluster:
    """A handle to this machine's Kubernetes test cluster. Any process that runs as root can use it."""

    def __init__(self, places: ClusterPaths | None = None, progress: Progress | None = None) -> None:
        self._configured_paths = places or ClusterPaths.default()
        self._progress = progress or Progress()
        self._file = StateFile(self._configured_paths.state)

    # Startup and teardown

    def up(
        self,
        nodes: int = 3,
        *,
        zones: int = 0,
        product: bool = True,
        compiled: bool = True,
        extra_space: int = 0,
        stopped_nodes: int = 0,
        oldest_kubernetes: bool = False,
        recent_runtime: bool = False,
    ) -> None:
        """Start the cluster, or update a running one, and wait until it is ready.

        After a failure, whatever has started keeps running so that its logs can be inspected. `down` removes it.

        Args:
            nodes: The number of nodes in a new cluster.
            zones: The number of zones to spread the nodes over. With 0 they have no zone label, as in most small
                clusters.
            product: Whether to build the Curve image from the current sources.
            compiled: Whether that image must contain the compiled data path, which takes minutes to build.
            extra_space: Bytes of host disk space that the workloads of a new cluster will need.
            stopped_nodes: How many of the last nodes stay off until they are started explicitly.
            oldest_kubernetes: Whether a new cluster runs the oldest release of Kubernetes that Curve supports.
            recent_runtime: Whether a new cluster has a container runtime that can run pods in user namespaces, instead
                of Debian's. Building it takes minutes.
        """
        with cluster_lock():
            preflight.check(self._configured_paths, 0 if self.running() else extra_space)
            archives, seed = self._images(product, compiled)
            state = self._file.load()
            if state is None or state.phase != "up" or state.supervisor_pid() is None:
                self._remove_leftovers(state)
                if oldest_kubernetes:
                    conda.ensure(self._configured_paths.kubernetes(True), self._progress, conda.OLDEST_KUBERNETES)
                if recent_runtime:
                    tools.ensure_recent_runtime(self._configured_paths, self._progress)
                disk_size = root_disk.SIZE + extra_space
                layout = _Layout(nodes, zones, stopped_nodes, disk_size, oldest_kubernetes, recent_runtime)
                self._start(layout, archives, seed)
            else:
                self._load_changed(archives)
            self._await_ready()

    def down(self) -> None:
        """Tear the cluster down from any state, keeping only caches and logs. Raise Aborted if something remains."""
        with cluster_lock():
            state = self._file.load()
            with self._progress.step("tearing down the test cluster"):
                errors = tear_down(self._configured_paths, state)
        if errors:
            raise Aborted(
                "; ".join(errors),
                where="test cluster",
                todo="Stop the processes that use these resources, then run `down` again.",
            )
        for loop in loop_devices.attached():
            if not loop.device:
                self._progress.log(
                    f"warning: /dev/loop{loop.number} is attached to {loop.path} on a file system that no longer "
                    f"responds. Unless another program needs it, run `losetup --detach /dev/loop{loop.number}`."
                )

    def exists(self) -> bool:
        """Return whether a cluster, or any remnant of one, exists on this machine."""
        return self._file.load() is not None or bool(network.namespaces()) or bool(cgroups.processes())

    def running(self) -> bool:
        state = self._file.load()
        return state is not None and state.phase == "up" and state.supervisor_pid() is not None

    # Access

    @property
    def paths(self) -> ClusterPaths:
        """The paths of the running cluster, which may have been started from another checkout."""
        state = self._file.load()
        return state.places if state else self._configured_paths

    @property
    def kubeconfig(self) -> Path:
        """The path of a kubeconfig that reaches the cluster from the host through a loopback port."""
        return self.paths.kubeconfig

    def kubectl(self, *arguments: Argument, stdin: str | None = None, timeout: float = 120.0) -> str:
        """Run kubectl and return its standard output, or raise CommandFailed."""
        return run(self.command("kubectl", *arguments), stdin=stdin, timeout=timeout, env=self.environment())

    def exec_with_input(self, pod: str, command: Sequence[str], text: str) -> str:
        """Run a command in a pod with `text` as its standard input, and return its output, or raise CommandFailed.

        The text travels as an argument, so it must be shorter than 128 KiB. `kubectl exec --stdin` can lose it:
        containerd ends the input as soon as the program closes its standard output, as `dd of=FILE` does at its start.
        """
        return self.kubectl("exec", pod, "--", "sh", "-c", 'printf %s "$0" | "$@"', text, *command)

    def get(self, *arguments: Argument) -> Any:
        """Return the parsed result of `kubectl get`, or raise CommandFailed. The items of a list may lack `kind`."""
        state = self._file.load()
        path = api_reader.path_for([str(each) for each in arguments])
        if state and state.api_port and path:
            return api_reader.read(state.api_port, state.places.cluster_dir / "credentials", path)
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def apply(self, *documents: Mapping[str, Any], server_side: bool = True) -> None:
        """Apply Kubernetes objects with a single `kubectl apply`."""
        listed = {"apiVersion": "v1", "kind": "List", "items": list(documents)}
        flags = ["--server-side", "--force-conflicts"] if server_side else []
        self.kubectl("apply", *flags, "-f", "-", stdin=json.dumps(listed))

    def helm(self, *arguments: Argument, timeout: float = 300.0) -> str:
        """Run helm and return its standard output."""
        return run(self.command("helm", *arguments), timeout=timeout, env=self.environment())

    def command(self, program: str, *arguments: Argument) -> list[str]:
        """Return the command line that runs one of the cluster's cached programs, such as kubectl."""
        return [str(self.paths.bin / program), *map(str, arguments)]

    def environment(self) -> dict[str, str]:
        """Return the environment variables for kubectl and helm, or raise FailedPrecondition if the cluster is down."""
        if not self.kubeconfig.exists():
            raise FailedPrecondition(
                "the test cluster is not running", where="test cluster", todo="Run `python -m e2e.testcluster up`."
            )
        return {"KUBECONFIG": str(self.kubeconfig)}

    def load_image(self, archive: Path) -> None:
        """Import an OCI archive into every running node."""
        for node in self.nodes():
            if node.running():
                node.load_image(archive)

    def provide_images(self, *targets: dockerfile.Target) -> None:
        """Build images that the cluster does not start with, and load them into the nodes unless they are there."""
        with image_cache_lock(self.paths):
            self._load_changed(dockerfile.archives(self.paths, self._progress, targets))

    def build_images(self) -> None:
        """Build all programs and images into the cache, without starting or changing a cluster."""
        self._images(product=True, compiled=True)

    def refresh_images(self) -> list[str]:
        """Rebuild the images whose sources changed, load them into the nodes, and return their names."""
        with cluster_lock():
            archives, _ = self._images(product=True, compiled=True)
            return self._load_changed(archives)

    def nodes(self) -> list[ClusterNode]:
        state = self._running_state()
        nodes = _nodes(state)
        return [ClusterNode(node, nodes, SupervisorClient(self._configured_paths.control)) for node in nodes]

    def node(self, name: str) -> ClusterNode:
        """Return a node by name (`curve-box-2`) or number (`2`), or raise NotFound."""
        for node in self.nodes():
            if name in (node.name, node.name.rpartition("-")[2]):
                return node
        known = ", ".join(node.name for node in self.nodes())
        raise NotFound("no such node", where=name, todo=f"Known are: {known}.")

    def processes(self) -> list[dict[str, Any]]:
        """Return the status of every process that the supervisor manages."""
        self._running_state()
        return SupervisorClient(self._configured_paths.control).processes()

    def run_external_server(self, name: str, *command: Argument) -> None:
        """Start a server outside Kubernetes, unless one with this name is already running.

        Pods reach it at `network.CONTROL_PLANE`. It is stopped with the cluster.
        """
        if all(process["name"] != name for process in self.processes()):
            log = self.paths.logs / f"{name}.log"
            inside = network.control_plane_namespace()
            spec = ProcessSpec(name, [*map(str, command)], str(log), control_plane.CGROUP, str(inside))
            SupervisorClient(self._configured_paths.control).start(spec)

    def forward_service(self, namespace: str, name: str, preferred_port: int) -> int:
        """Forward a loopback port to a Service through the last node until the cluster stops, and return it."""
        spec = self.get("service", name, "-n", namespace)["spec"]
        network.route_service(spec["clusterIP"], network.NodeNetwork(len(self.nodes())))
        inside = network.control_plane_namespace()
        control = SupervisorClient(self._configured_paths.control)
        return control.forward(inside, spec["clusterIP"], spec["ports"][0]["port"], preferred_port)

    def wait(
        self,
        what: str,
        done: Callable[[], object],
        timeout: float = 120.0,
        every: float = 0.25,
        *,
        extend: bool = False,
    ) -> None:
        """Poll until `done` returns a true value, ignoring failed commands. Raise DeadlineExceeded on timeout.

        With `extend`, the timeout starts again whenever a pod makes progress, so that a slow machine does not fail.
        """
        end = time.monotonic() + timeout
        next_look = time.monotonic() + POD_POLL_INTERVAL
        reached: set[str] = set()
        reason = ""
        with self._progress.step(what) as step:
            while True:
                try:
                    if done():
                        return
                except CommandFailed as error:
                    reason = error.what.splitlines()[-1]
                    step.detail = reason[:160]
                if extend and time.monotonic() >= next_look:
                    next_look = time.monotonic() + POD_POLL_INTERVAL
                    with suppress(CommandFailed):
                        listed = self.get("pods", "--all-namespaces")["items"]
                        step.detail = f"{sum(map(pods.is_ready, listed))} of {len(listed)} pods are ready"
                        if new := pods.milestones(listed) - reached:
                            reached |= new
                            end = time.monotonic() + timeout
                if time.monotonic() > end:
                    last = f"; last seen: {reason}" if reason else ""
                    with suppress(CommandFailed, FailedPrecondition):
                        last += "".join(f"\n  {warning}" for warning in self._recent_warnings())
                    raise DeadlineExceeded(
                        f"{'no progress for' if extend else 'not within'} {timeout:.0f} s{last}",
                        where=what,
                        todo="Check `.venv/bin/python -m e2e.testcluster logs`.",
                    )
                time.sleep(every)

    def _recent_warnings(self) -> list[str]:
        """Return the latest warning events, which usually say why a pod does not start."""
        events = self.kubectl("events", "--all-namespaces", "--types=Warning", "--no-headers", timeout=20)
        return [" ".join(line.split())[:400] for line in events.splitlines()[-6:]]

    # Startup steps

    def _images(self, product: bool, compiled: bool) -> tuple[list[Archive], Path]:
        """Provide all programs and images, and return the archives and the containerd image store that has them."""
        places = self._configured_paths
        progress = self._progress
        targets = [target for target in dockerfile.TARGETS if product or target.reference != catalog.PRODUCT]
        archives: list[Archive] = []

        def build_dockerfile() -> None:
            packages.ensure(progress, packages.FOR_CLUSTER | (packages.FOR_COMPILING if product and compiled else {}))
            archives.extend(dockerfile.archives(places, progress, targets, compiled=compiled))
            # These are the largest images, so import them while the Go programs are still being compiled.
            tools.ensure(places, progress, packages.CONTAINERD_PROGRAMS)
            SeedImageStore(places, progress).ensure(archives)

        others = [name for name in tools.FOR_CLUSTER if name not in packages.CONTAINERD_PROGRAMS]
        with image_cache_lock(places):
            tools.concurrently(progress, build_dockerfile, lambda: tools.ensure(places, progress, others))
            archives += catalog.go_archives(places, progress)
            return archives, SeedImageStore(places, progress).ensure(archives)

    def _remove_leftovers(self, state: State | None) -> None:
        if state is None and not self.exists():
            return
        with self._progress.step("removing the remains of an earlier test cluster"):
            if errors := tear_down(self._configured_paths, state):
                raise Aborted(
                    "; ".join(errors),
                    where="test cluster",
                    todo="Stop the processes that use these resources, then run `down`.",
                )

    def _start(self, layout: _Layout, archives: Sequence[Archive], seed: Path) -> None:
        places = self._configured_paths
        state = self._file.save(State(cache=str(places.cache), boot=boot_id(), nodes=layout.nodes))
        with self._progress.step("namespaces, certificates, image stores"):
            run(["rm", "-rf", "--one-file-system", places.logs])
            places.logs.mkdir(parents=True)
            self._raise_sysctls()
            nodes = [layout.apply_to(node) for node in _nodes(state)]
            cgroups.create(SUPERVISOR_GROUP)
            cgroups.create("control-plane")
            network.create_control_plane()
            supervisor = start_supervisor(
                places.control, places.logs / "supervisor.log", f"{cgroups.TOP}/{SUPERVISOR_GROUP}"
            )
            self._file.update(supervisor=(supervisor, start_time(supervisor)))
            credentials = places.cluster_dir / "credentials"
            authority, admin = control_plane.write_credentials(credentials)
            admin.save(credentials, api_reader.ADMIN)
            control = SupervisorClient(places.control)
            inside = network.control_plane_namespace()
            port = control.forward(inside, network.CONTROL_PLANE, control_plane.API_PORT, API_PORT)
            self._file.update(api_port=port)
            pki.write_secret(
                places.kubeconfig, pki.kubeconfig(f"https://127.0.0.1:{port}", authority.certificate, admin)
            )
            store, server, *clients = control_plane.processes(places, credentials, layout.oldest_kubernetes)
            for process in (store, server):
                control.start(process)
            proxy = (credentials / "kube-proxy.conf").read_text()
            with image_cache_lock(places):
                for node in nodes:
                    node.prepare(authority, proxy, layout.disk_size)
                    node.take_images(seed)
            self._remember_images(archives)
        self.wait("API server", lambda: self.kubectl("get", "--raw=/readyz") == "ok", API_TIMEOUT)
        for process in clients:
            control.start(process)
        self._install_dns()
        started = nodes[: layout.nodes - layout.stopped_nodes]
        with self._progress.step("starting the nodes"), ThreadPoolExecutor(layout.nodes) as pool:
            list(pool.map(ClusterNode.start, [ClusterNode(node, nodes, control) for node in started]))
        self._file.update(phase="up")

    def _raise_sysctls(self) -> None:
        changes = preflight.sysctls_to_raise()
        self._file.update(sysctls=changes)
        for name, (_, value) in changes.items():
            Path("/proc/sys", name).write_text(value)

    def _install_dns(self) -> None:
        text = (MANIFESTS / "dns.yaml").read_text()
        text = text.replace("IMAGE", catalog.references()["coredns"]).replace("ADDRESS", network.DNS_SERVICE)
        self.kubectl("apply", "--server-side", "-f", "-", stdin=text)

    def _await_ready(self) -> None:
        expected = sum(node.running() and not node.partitioned() for node in self.nodes())

        def ready() -> bool:
            conditions = [_condition(node, "Ready") for node in self.get("nodes")["items"]]
            return conditions.count("True") >= expected

        def named() -> bool:
            status = self.get("deployment", "coredns", "-n", "kube-system").get("status", {})
            return bool(status.get("availableReplicas", 0))

        self.wait("nodes ready", ready, NODE_TIMEOUT)
        self.wait("cluster DNS", named, NODE_TIMEOUT, extend=True)

    # Updating the images of a running cluster

    def _remember_images(self, archives: Sequence[Archive]) -> None:
        present = {archive.reference: archive.key for archive in archives}
        (self._configured_paths.cluster_dir / "images.json").write_text(json.dumps(present, indent=1))

    def _load_changed(self, archives: Sequence[Archive]) -> list[str]:
        loaded: dict[str, str] = {}
        with suppress(FileNotFoundError):
            loaded = json.loads((self.paths.cluster_dir / "images.json").read_text())
        changed = [archive for archive in archives if loaded.get(archive.reference) != archive.key]
        for archive in changed:
            with self._progress.step(f"loading {archive.reference} into the nodes"):
                self.load_image(archive.path)
        (self.paths.cluster_dir / "images.json").write_text(
            json.dumps({**loaded, **{archive.reference: archive.key for archive in changed}}, indent=1)
        )
        return [archive.reference for archive in changed]

    def _running_state(self) -> State:
        state = self._file.load()
        if state is None or state.supervisor_pid() is None:
            raise FailedPrecondition(
                "the test cluster is not running", where="test cluster", todo="Run `python -m e2e.testcluster up`."
            )
        return state


def _nodes(state: State) -> list[Node]:
    return [Node(state.places, NodeNetwork(number)) for number in range(1, state.nodes + 1)]


def _condition(item: Mapping[str, Any], kind: str) -> str:
    conditions = item.get("status", {}).get("conditions", [])
    return next((str(each["status"]) for each in conditions if each["type"] == kind), "Unknown")
