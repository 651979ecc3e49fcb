"""Start the test cluster and run the smoke test (`make up`), or tear the cluster down (`make down`)."""

from __future__ import annotations

import argparse
import sys

from curve_storage.errors import CurveError
from e2e.smoke import block_volume, shared_volume
from e2e.smoke.install import NAMESPACE, REQUIRED_DISK_SPACE, Installation
from e2e.testcluster.cluster import KubeCluster
from e2e.testcluster.progress import Progress


def up(progress: Progress) -> None:
    box = KubeCluster(progress=progress)
    box.up(extra_space=REQUIRED_DISK_SPACE)
    installation = Installation(box, progress)
    installation.install()
    result = block_volume.run(box, progress)
    installation.await_filesystem()
    files = shared_volume.run(box, progress)
    processes = box.processes()
    status = installation.cluster().get("status", {})
    print(
        f"""
Curve runs on {len(box.nodes())} Kubernetes nodes ({len(processes)} supervised processes), in namespace {NAMESPACE}.
  cluster     {status.get("health", "?")}: {status.get("message", "")}
  claim       Bound after {result.bound:.1f} s, pod with a new volume Ready after {result.ready:.1f} s
  data        written on {result.writer_node}, read back on {result.reader_node}, sha256 {result.read[:16]}…
  shared      a pod on each node had written to one claim after {files.ready:.1f} s; each read the files of all
  total       {progress.elapsed:.0f} s

Next:
  export KUBECONFIG={box.kubeconfig}
  {box.command("kubectl", "get", "curvecluster,pods", "-n", NAMESPACE)[0]} get curvecluster,pods -n {NAMESPACE}
  {box.command("kubectl")[0]} exec deploy/{shared_volume.NAME} -- ls -l /data
  python -m e2e.testcluster node partition 1      # then watch what happens; heal 1
  make down
"""
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m e2e.smoke", description=__doc__)
    parser.add_argument("action", choices=("up", "down", "job", "install", "uninstall"))
    action = parser.parse_args().action
    progress = Progress()
    box = KubeCluster(progress=progress)
    try:
        if action == "up":
            up(progress)
        elif action == "down":
            box.down()
        elif action == "install":
            Installation(box, progress).install()
        elif action == "uninstall":
            Installation(box, progress).uninstall()
        else:
            block_volume.run(box, progress)
            shared_volume.run(box, progress)
    except (CurveError, AssertionError) as error:
        print(f"{action}: {error}", file=sys.stderr)
        raise SystemExit(1) from error
