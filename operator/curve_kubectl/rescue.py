"""`kubectl curve rescue`: continue with what is left after most nodes or disks were permanently lost.

The MDS declares disks lost, and it needs etcd. If etcd has lost its majority too, the command therefore first orders
the operator to restart it from a surviving member (see `curve_operator.etcd.rescue`). It then runs `curve rescue` in a
pod. The command keeps no state of its own, so it can be repeated after an interruption.
"""

import json
import sys
import time
from collections.abc import Collection, Sequence
from typing import Annotated

import typer

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kubectl import processes
from curve_kubectl.client import Kubectl
from curve_kubectl.options import OutputOption
from curve_kubectl.processes import Container
from curve_operator import inventory, names
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.stored_status import read_status
from curve_storage.cli.output import Format
from curve_storage.cli.rescue_options import AcceptLossOption, AcceptOption, DryRunOption, LostArgument, YesOption
from curve_storage.cli.terminal import confirm, say
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, PermissionDenied

_POLL_SECONDS = 2.0
_PROBE_SECONDS = 90.0
"""The time limit for asking the MDS from a pod. A node that rebuilds replicas can be slow to start a command."""


def rescue_cluster(
    context: typer.Context,
    lost: LostArgument = None,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
    accept: AcceptOption = False,
    accept_loss: AcceptLossOption = "",
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait for etcd and the MDS.")] = 900.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Declare nodes or disks permanently lost, and rebuild etcd and the data from what is left.

    The survivors may lack the last writes. The command shows what is affected, and asks before each change.

    Without arguments, this restarts etcd if it has lost its majority, and lists the disks that are down.
    """
    kubectl: Kubectl = context.obj
    lost = lost or []
    if dry_run or accept or accept_loss:
        container = kubectl.choose_container(kubectl.list_driver_pods())
    else:
        container = wait_for_mds(kubectl, lost, is_confirmed=yes, timeout=timeout)
    # `curve rescue` names the PVCs of block volumes, but knows only the file systems of shared ones.
    if lost and output is Format.TABLE and (claims := _list_shared_claims(kubectl, container, lost)):
        say("Affected shared PVCs:", *(f"  {name}" for name in claims), "")
    flags = [flag for flag, is_set in (("--yes", yes), ("--dry-run", dry_run), ("--accept", accept)) if is_set]
    flags += [f"--accept-loss={accept_loss}"] if accept_loss else []
    command = [*kubectl.build_curve_command(), "rescue", *flags, f"--output={output.value}", "--", *lost]
    kubectl.stop_proxy()
    sys.exit(processes.execute_interactively(kubectl.options, container, command, is_binary=False))


def _list_shared_claims(kubectl: Kubectl, container: Container, lost: Sequence[str]) -> list[str]:
    """Return the PVCs in the file systems that lose their quorum without the `lost` nodes or disks."""
    preview = kubectl.execute(container, ["curve", "rescue", "--dry-run", "--output=json", "--", *lost], timeout=120)
    prefixes = tuple(f"{each['name']}/" for each in json.loads(preview)["filesystems"])
    kinds: tuple[type[KubeObject], ...] = (PersistentVolume, PersistentVolumeClaim)
    objects = [*kubectl.list_driver_pods(), *(each for kind in kinds for each in kubectl.list_optional(kind, ""))]
    claims = inventory.convert(objects, kubectl.namespace).claims
    return sorted(f"{each.namespace}/{each.name}" for each in claims if each.path.startswith(prefixes))


def wait_for_mds(kubectl: Kubectl, lost: Collection[str], *, is_confirmed: bool, timeout: float) -> Container:
    """Return a container from which an MDS leader answers, after restarting etcd from a survivor if that is needed.

    Raises:
        FailedPrecondition: `choose_survivor` has refused the restart, or the namespace has several clusters.
        DeadlineExceeded: No MDS has answered within `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    is_ordered = False
    last_message = ""
    while True:
        try:
            container = kubectl.choose_container(kubectl.list_driver_pods())
            kubectl.execute(container, ["curve", "metadata", "status"], timeout=_PROBE_SECONDS)
            return container
        except PermissionDenied:
            raise
        except CurveError as error:
            message = error.what
        # Read the status again each time. The operator may have been on a lost node, and report the outage only later.
        if cluster := _find_cluster(kubectl):
            status = read_status(ClusterStatus, cluster.status)
            if not is_ordered and (survivor := choose_survivor(status, lost)):
                _order_restart(kubectl, cluster, status, survivor, is_confirmed=is_confirmed)
                is_ordered = True
                deadline = time.monotonic() + timeout
                continue
            if status.etcd_outage is not None:
                # Until the operator has acted, the status still offers the remedies for an outage. One erases etcd.
                message = "the operator is restarting etcd" if is_ordered else status.message
        if time.monotonic() >= deadline:
            raise DeadlineExceeded(
                f"cannot rescue the cluster, because no MDS has answered within {timeout:g} seconds: {message}",
                todo="Delete the lost Nodes, so that their pods start elsewhere. Then repeat the command",
            )
        if message != last_message:
            say(f"Waiting for the MDS: {message}", err=True)
            last_message = message
        time.sleep(_POLL_SECONDS)


def _find_cluster(kubectl: Kubectl) -> CurveCluster | None:
    """Return the CurveCluster of the namespace, or None if it has none. Raises FailedPrecondition for several."""
    clusters = kubectl.list_optional(CurveCluster, kubectl.namespace)
    if len(clusters) > 1:
        raise FailedPrecondition(
            f"cannot rescue etcd, because the namespace {kubectl.namespace} has several CurveClusters",
            todo=f"Set the annotation {names.ANNOTATION_RECREATE_ETCD} as docs/how-to/recover-metadata.md describes",
        )
    return clusters[0] if clusters else None


def choose_survivor(status: ClusterStatus, lost: Collection[str]) -> str:
    """Return the member from which etcd must be restarted, or "" if it need not be, or none is known to run yet.

    Raises:
        FailedPrecondition: All members were on the `lost` nodes, or too few of them to justify a restart.
    """
    if status.etcd_outage is None:
        return ""
    voters = [each for each in status.etcd_members if each.state == "Voter"]
    remaining = {each.name for each in voters if each.node not in lost}
    if not remaining:
        raise FailedPrecondition(
            "cannot rescue etcd, because all its members were on the lost nodes",
            todo="Recreate it empty and restore a metadata backup (docs/how-to/recover-metadata.md). Then repeat the "
            "command",
        )
    # The operator lists the members that are running with their data, the most up to date first.
    survivors = [name for name in status.etcd_outage.survivors if name in remaining]
    # A majority that is running forms a quorum by itself.
    if not survivors or 2 * len(survivors) > len(voters):
        return ""
    # These nodes have a member that is down, but the user has not named them as lost. If their return would restore the
    # quorum, no restart is justified. A member with a PersistentVolumeClaim has no node that could be named.
    awaited = [each.node for each in voters if each.node and each.name in remaining and each.name not in survivors]
    if lost and 2 * (len(survivors) + len(awaited)) > len(voters):
        raise FailedPrecondition(
            f"cannot rescue etcd, because it needs members on nodes that are not named as lost: {', '.join(awaited)}",
            todo="Start those nodes, or name them too. If only etcd's data is lost there: kubectl curve rescue",
        )
    return survivors[0]


def _order_restart(
    kubectl: Kubectl, cluster: CurveCluster, status: ClusterStatus, survivor: str, *, is_confirmed: bool
) -> None:
    assert status.etcd_outage is not None
    say(*_describe_restart(status, survivor), err=True)
    if not is_confirmed:
        confirm("Restart etcd from this member?")
    # The operator acts on this annotation. The token makes it valid only for the present outage.
    kubectl.annotate(cluster, {names.ANNOTATION_RECREATE_ETCD: f"{status.etcd_outage.token}.{survivor}"})


def _describe_restart(status: ClusterStatus, survivor: str) -> Sequence[str]:
    places = {each.name: f"{each.name} on {each.node}" if each.node else each.name for each in status.etcd_members}
    others = ", ".join(place for name, place in places.items() if name != survivor)
    return (
        f"etcd has lost its majority. It will be restarted from {places[survivor]}.",
        f"These members will be removed permanently: {others}.",
        "The MDS then restores the latest changes of the metadata from the disks.",
    )
