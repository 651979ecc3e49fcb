"""Find the nodes on which nothing responds, and those on which the daemons cannot start.

A *scrape* is an attempt to read a daemon's metrics. A disk is *silent* if the MDS misses its heartbeats, whereas a node
is silent if its scrapes fail. `state.replica_doubt` is set while the MDS cannot judge the health of replicas yet.

`node.renews_lease` says whether the kubelet's last heartbeat is recent, and is None if that is unknown. A node is
*suspect* if it is not ready or has stopped renewing. `pod.taint` is set if one of Curve's pods can run only on its
`required_node`, and a taint or a cordon keeps it away.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping

from curve_storage.diagnosis.catalog import make_finding
from curve_storage.diagnosis.kube import CORDON, Kubernetes
from curve_storage.diagnosis.model import ClusterState, Disk
from curve_storage.diagnosis.report import Finding, format_names
from curve_storage.model.pool_names import is_local_pool


def check_nodes(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each node that is down, that keeps out its daemons, or whose kubelet cannot be reached."""
    objects = state.kubernetes or Kubernetes()
    silent: dict[str, list[Disk]] = defaultdict(list)
    for disk in state.disks:
        if disk.state in ("unstable", "offline"):
            silent[disk.node].append(disk)
    unreached = {scrape.target.node: scrape.error for scrape in state.scrapes if scrape.kubelet_unreachable}
    down = _find_down_nodes(state, objects, silent, unreached.keys())
    for node, signs in sorted(down.items()):
        yield _report(state, "node_down", node, silent[node], ", and ".join(signs))
    for node in sorted(find_silent_nodes(state) - down.keys() - unreached.keys()):
        evidence = f"no daemon on {node} answers a request for its metrics, while those on other nodes do"
        yield _report(state, "node_silent", node, silent[node], evidence)
    for pod in objects.pods:
        if pod.taint:
            node = pod.required_node
            code = "node_cordoned" if pod.taint == CORDON else "node_tainted"
            cause = "is cordoned" if pod.taint == CORDON else f"has the taint {pod.taint}"
            yield _report(state, code, node, silent[node], f"pod {pod.name} needs {node}, which {cause}")
    for node, error in unreached.items():
        yield make_finding("kubelet_unreachable", f"node/{node}", error, name=node, places=[f"node/{node}"])


def find_silent_nodes(state: ClusterState) -> set[str]:
    """Return the nodes that the observer cannot reach, which is the first sign of a node's failure.

    Either the kubelet is unreachable, or the node has several daemons and none answers, although other nodes do.
    """
    answering = {scrape.target.node for scrape in state.scrapes if not scrape.error}
    failures = Counter(scrape.target.node for scrape in state.scrapes if scrape.error and answering)
    silent = {node for node, count in failures.items() if node and count > 1} - answering
    return silent | {scrape.target.node for scrape in state.scrapes if scrape.kubelet_unreachable}


def _find_down_nodes(
    state: ClusterState, objects: Kubernetes, silent: Mapping[str, list[Disk]], unreached: Collection[str]
) -> dict[str, list[str]]:
    """Return the signs of failure of each node that is down.

    That takes two signs. One is that no daemon on the node responds. The other is that Kubernetes has stopped
    hearing from the node or cannot reach it, or that several of its disks are silent. A single silent daemon may simply
    have crashed.
    """
    # First find the nodes on which a daemon responds. If a node's kubelet is unreachable, a successful scrape does not
    # count, because the answer must have come from a pod of the same name on another node.
    alive = {scrape.target.node for scrape in state.scrapes if not scrape.error}.difference(unreached)
    # If no daemon at all could be scraped, the scrapes prove nothing, so believe Kubernetes.
    if not alive:
        alive.update(node.name for node in objects.nodes if not node.is_suspect)
    # A disk's heartbeats also show that its node is alive, with two exceptions. A new MDS leader merely assumes that
    # disks are online, and the MDS remembers the state "error" after the daemon has gone.
    if not state.replica_doubt:
        alive.update(disk.node for disk in state.disks if disk.state not in ("unstable", "offline", "error"))
    # Then collect the signs of failure, which count only for the other nodes.
    signs: dict[str, list[str]] = defaultdict(list)
    # `objects.pods` has only the pods that belong to Curve or use its claims, so unrelated nodes are ignored.
    used = {pod.node or pod.required_node for pod in objects.pods}
    for node in objects.nodes:
        if node.name in used and not node.ready:
            signs[node.name].append(f"Kubernetes reports {node.name} as not ready")
        elif node.name in used and node.renews_lease is False:
            signs[node.name].append(f"the kubelet of {node.name} has stopped renewing its Lease")
        # If the kubelet still reports and no disk is missed, only the API server's way to it may be broken.
        if node.name in unreached and (not node.renews_lease or silent.get(node.name)):
            signs[node.name].append(f"the API server cannot reach the kubelet of {node.name}")
    # The disks of a drained node are silent too, so there they count only in addition to another sign.
    drained = {pod.required_node for pod in objects.pods if pod.taint}
    for name, disks in silent.items():
        if disks and (name in signs or (len(disks) > 1 and name not in drained)):
            noun = "disks" if len(disks) > 1 else "disk"
            listed = format_names([str(each) for each in sorted(disk.id for disk in disks)])
            signs[name].append(f"no heartbeats arrive from {noun} {listed} on {name}")
    return {name: found for name, found in signs.items() if name not in alive}


def _report(state: ClusterState, code: str, node: str, disks: list[Disk], evidence: str) -> Finding:
    """Return a finding about a node whose `disks` are silent."""
    ids = {disk.id for disk in disks}
    # A claim is affected if it has replicas on the node. If the node is down, so is one that it or its pods use.
    claims = state.volumes_on(lambda each: not ids.isdisjoint(each.disks))
    if code == "node_down":
        pods = state.kubernetes.pods if state.kubernetes else []
        wanted = {f"{pod.namespace}/{name}" for pod in pods if pod.node == node for name in pod.claims}
        claims += [volume.name for volume in state.volumes if node in volume.nodes or volume.name in wanted]
    # Findings at these places can be shown as effects of this one. A local pool has no replicas on other nodes.
    places = [f"node/{node}", *(f"pool/{disk.pool}" for disk in disks if is_local_pool(disk.pool))]
    return make_finding(code, f"node/{node}", evidence, claims, name=node, places=places)
