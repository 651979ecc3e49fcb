"""Start the test cluster and run the smoke test (`make up`), or tear the cluster down (`make down`)."""

import argparse
import os
import sys

from curve_storage.errors import CurveError
from curve_storage.units import GiB
from e2e.smoke import block_volume, diagnosis, shared_volume, user_namespaces
from testkit.installation.install import NAMESPACE, Installation
from testkit.testcluster import tools
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import wheel
from testkit.testcluster.progress import Progress

DEFAULT_DISK_GIB = 2
CHUNKSERVERS = 4
# These durations, in seconds on two cores, serve only for the estimate of the remaining time.
START_SECONDS = 90
FIRST_BUILD_SECONDS = 360
WHEEL_SECONDS = 240


def up(
    progress: Progress, disk: int, compiled: bool, oldest_kubernetes: bool = False, recent_runtime: bool = False
) -> None:
    """Run `make up` with `disk` bytes per chunkserver. A compiled wheel is used if it is requested or cached."""
    box = KubeCluster(progress=progress)
    cached = wheel.is_cached(box.paths)
    expected = START_SECONDS + FIRST_BUILD_SECONDS * tools.must_compile(box.paths)
    expected += WHEEL_SECONDS * (compiled and not cached)
    with progress.step("make up", expected):
        box.up(
            extra_space=CHUNKSERVERS * disk,
            compiled=compiled or cached,
            oldest_kubernetes=oldest_kubernetes,
            recent_runtime=recent_runtime,
        )
        installation = Installation(box, progress, disk)
        installation.values["cluster"]["spec"]["dashboard"] = {"enabled": True}
        installation.install()

        def share_files() -> shared_volume.Result:
            installation.await_filesystem()
            return shared_volume.run(box, progress)

        # The test of the block volume takes longer and needs no file system, so it does not wait for one.
        result, files = tools.concurrently(progress, lambda: block_volume.run(box, progress), share_files)
        dashboard = installation.open_dashboard()
    code = "compiled" if compiled or cached else "pure Python; use `make up COMPILED=1` before you measure performance"
    processes = box.processes()
    status = installation.cluster().get("status", {})
    print(
        f"""
Curve runs on {len(box.nodes())} Kubernetes nodes ({len(processes)} supervised processes), in namespace {NAMESPACE}.
  cluster     {status.get("health", "?")}: {status.get("message", "")}
  claim       Bound after {result.bound:.1f} s, pod with a new volume Ready after {result.ready:.1f} s
  data        written on {result.writer_node}, read back on {result.reader_node}, sha256 {result.read[:16]}…
  shared      a pod on each node had written to one claim after {files.ready:.1f} s; each read the files of all
  image       {code}
  total       {progress.elapsed:.0f} s

Open the dashboard:
  {dashboard}

Next:
  export KUBECONFIG={box.kubeconfig}
  {box.command("kubectl", "get", "curvecluster,pods", "-n", NAMESPACE)[0]} get curvecluster,pods -n {NAMESPACE}
  {box.command("kubectl")[0]} exec deploy/{shared_volume.NAME} -- ls -l /data
  . .venv/bin/activate
  python -m e2e.testcluster node partition 1      # then watch what happens; heal 1
  make down
"""
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m e2e.smoke", description=__doc__)
    parser.add_argument("action", choices=("up", "down", "job", "install", "uninstall", "user-namespaces"))
    parser.add_argument("--disk", type=int, default=DEFAULT_DISK_GIB, help="GiB that each chunkserver preallocates")
    parser.add_argument("--compiled", action="store_true", help="compile the data path, which takes minutes")
    parser.add_argument("--oldest-kubernetes", action="store_true", help="start the oldest supported release")
    parser.add_argument("--recent-runtime", action="store_true", help="use a runtime that supports user namespaces")
    given = parser.parse_args()
    if given.disk < DEFAULT_DISK_GIB:
        parser.error(f"--disk must be at least {DEFAULT_DISK_GIB}")
    action = given.action
    disk = given.disk * GiB
    progress = Progress()
    box = KubeCluster(progress=progress)
    try:
        if action == "up":
            up(progress, disk, given.compiled, given.oldest_kubernetes, given.recent_runtime)
        elif action == "down":
            box.down()
        elif action == "install":
            Installation(box, progress, disk).install()
        elif action == "uninstall":
            Installation(box, progress).uninstall(wipe=True)
        elif action == "user-namespaces":
            user_namespaces.run(box, progress)
        else:
            block_volume.run(box, progress)
            shared_volume.run(box, progress)
    except (CurveError, AssertionError) as error:
        print(f"{action}: {error}", file=sys.stderr)
        if action != "down" and os.geteuid() == 0 and box.running():
            print(diagnosis.collect(box), file=sys.stderr)
        raise SystemExit(1) from error
    except KeyboardInterrupt:
        sys.exit("interrupted; run the command again to continue, or `make down` to remove what was started")
