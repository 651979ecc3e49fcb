"""Decide whether the nodes have released the source of a migration. This performs no I/O.

That a pod has been deleted does not show that it has stopped. After a forced deletion it runs on for a while, and on a
node that is cut off for any time. The last pass therefore begins only when every node that can reach the *source*, the
PVC's old PersistentVolume, has confirmed that nothing there can write to it, or has been declared out of service.

If Kubernetes attaches the source, a node's status lists it as in use until it is unmounted everywhere on the node. The
next pod then gets a new mount, and not one that may have lost its device. Kubernetes does not track other volumes, such
as NFS exports or directories, so the kubelets are asked which pods they run.

The *first pass* is the pod that copies while the application runs. It must not end before the application has, and it
keeps the source in use on its node. The kubelet of that node is therefore asked even about an attached source.

No list of the application's nodes is kept, because a pod can be deleted before a command has seen it.
"""

from collections.abc import Sequence

from curve_kube.objects.core import OUT_OF_SERVICE, Node
from curve_kube.objects.storage import PersistentVolume
from curve_kubectl.migrate.source_kind import can_reach
from curve_kubectl.migrate.state import Migration, NodeReport, Observed, Request
from curve_kubectl.migrate.steps import Step
from curve_operator import names
from curve_storage.untrusted import shell_word

_NO_DEBUGGING_HANDLERS = "Debug endpoints are disabled"
"""The answer of a healthy kubelet whose configuration forbids the question."""


def select_nodes(nodes: Sequence[Node], source: PersistentVolume) -> list[Node]:
    """Return the nodes on which a pod could write to the source. Even a hostPath can be on a shared file system."""
    return [each for each in nodes if not each.is_out_of_service and can_reach(each, source)]


def await_release(request: Request, observed: Observed, source: PersistentVolume, migration: Migration) -> Step | None:
    """Return a step that waits for a node, or None if only pods that still exist can be using the source."""
    if observed.nodes is None:
        return Step("ask nodes", f"asking the nodes whether they use pv/{source.name}")
    users = [each for each in observed.pods if request.name in each.claim_names]
    readers = [each for each in observed.temporary_pods.values() if migration.alias_claim in each.claim_names]
    # While the PVC still has the source, these pods explain why their nodes report it as in use.
    expected = {each.spec.node_name for each in (*users, *readers)} if migration.is_in_service else set()
    volume = f"kubernetes.io/csi/{source.driver}^{source.handle}"
    for report in observed.nodes:
        node = report.node
        if report.error:
            cause = f"its kubelet does not say which pods it runs: {report.error}"
        elif deleted := _list_deleted_pods(request, observed, migration, report):
            cause = f"it still runs these deleted pods: {names.abbreviate(deleted)}"
        elif volume in node.status.volumes_in_use and node.name not in expected:
            cause = "it still reports the volume as in use"
        else:
            continue
        if _NO_DEBUGGING_HANDLERS in report.error:
            cause += ". Set enableDebuggingHandlers: true in its configuration, or cancel the migration"
        elif report.error or not node.is_ready:
            cause += f". {explain_silent_node(node)}"
        return Step("wait", f"waiting until no pod on the node {node.name} can write to the PVC:", warning=cause)
    return None


def explain_silent_node(node: Node) -> str:
    """Return how the user can end a wait for a node that does not answer."""
    taint = f"kubectl taint node {shell_word(node.name)} {OUT_OF_SERVICE}=nodeshutdown:NoExecute"
    return f"Bring the node back, or power it off and run: {taint}"


def _list_deleted_pods(request: Request, observed: Observed, migration: Migration, report: NodeReport) -> list[str]:
    """Return the running pods without an object that may be the application's or the migration's."""
    existing = {each.uid for each in (*observed.pods, *observed.temporary_pods.values())}
    # The object of a static pod has another UID. Such a pod cannot use a PVC.
    static = {each.name for each in observed.pods if each.is_static}
    copy_pod = (request.curve_namespace, migration.pod)
    return [
        each.name
        for each in report.running
        if each.uid not in existing and each.name not in static
        if each.namespace == request.namespace or (each.namespace, each.name) == copy_pod
    ]
