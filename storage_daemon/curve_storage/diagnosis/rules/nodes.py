"""Find the nodes on which nothing responds.

A *scrape* is an attempt to read a daemon's metrics. `state.replica_doubt` is set while the MDS cannot judge the health
of replicas yet.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from curve_storage.diagnosis.catalog import make_finding
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import ClusterState, Disk
from curve_storage.diagnosis.report import Finding, format_names
from curve_storage.model.pool_names import is_local_pool


def check_nodes(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each node that is down.

    That takes two witnesses: no daemon on the node responds, and either Kubernetes reports it as not ready or several
    of its disks are silent. A single silent daemon may simply have crashed.
    """
    objects = state.kubernetes or Kubernetes()
    silent: dict[str, list[Disk]] = defaultdict(list)
    alive = {scrape.target.node for scrape in state.scrapes if not scrape.error}
    for disk in state.disks:
        if disk.state in ("unstable", "offline"):
            silent[disk.node].append(disk)
        # The MDS remembers a disk's error after its daemon has gone, and a new leader assumes that disks are online.
        elif disk.state != "error" and not state.replica_doubt:
            alive.add(disk.node)
    # If no daemon at all could be scraped, the scrapes prove nothing, so believe Kubernetes.
    if all(scrape.error for scrape in state.scrapes):
        alive.update(node.name for node in objects.nodes if node.ready)
    # `objects.pods` has only the pods that belong to Curve or use its claims, so unrelated nodes are ignored.
    not_ready = {node.name for node in objects.nodes if not node.ready} & {pod.node for pod in objects.pods}
    with_silent_disks = {node for node, disks in silent.items() if len(disks) > 1}
    for node in sorted((not_ready | with_silent_disks) - alive):
        yield _report(state, node, silent[node], node in not_ready)


def _report(state: ClusterState, node: str, disks: list[Disk], is_not_ready: bool) -> Finding:
    ids = {disk.id for disk in disks}
    signs = [f"Kubernetes reports {node} as not ready"] if is_not_ready else []
    if disks:
        noun = "disks" if len(disks) > 1 else "disk"
        listed = f"{noun} {format_names([str(each) for each in sorted(ids)])}"
        signs.append(f"no heartbeats arrive from {listed} on {node}")
    # A claim is affected if it has replicas on the node, is attached to it, or is needed by one of its pods.
    claims = state.volumes_on(lambda each: not ids.isdisjoint(each.disks))
    pods = state.kubernetes.pods if state.kubernetes else []
    wanted = {f"{pod.namespace}/{name}" for pod in pods if pod.node == node for name in pod.claims}
    claims += [volume.name for volume in state.volumes if node in volume.nodes or volume.name in wanted]
    # Findings at these places can be shown as effects of this one. A local pool has no replicas on other nodes.
    places = [f"node/{node}", *(f"pool/{disk.pool}" for disk in disks if is_local_pool(disk.pool))]
    return make_finding("node_down", f"node/{node}", ", and ".join(signs), claims, name=node, places=places)
