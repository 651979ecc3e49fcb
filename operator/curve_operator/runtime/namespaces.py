"""Track which of the configured namespaces are accessible, and warn about clusters in unwatched namespaces."""

from collections.abc import Sequence

from curve_kube.client import KubeClient
from curve_kube.objects.core import Lease
from curve_kube.objects.custom import CurveCluster
from curve_operator import names
from curve_operator.metrics import UNMANAGED_CLUSTERS
from curve_operator.runtime.ownership import EVENT_REPEAT_SECONDS, operator_of
from curve_operator.status.events import EventText
from curve_operator.status.publisher import StatusPublisher
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.errors import PermissionDenied
from curve_storage.telemetry import logs

log = logs.get("curve_operator.runtime.namespaces")

POLL_INTERVAL = 30.0
"""Seconds between checks of which namespaces are accessible.

This must be shorter than the time for which kopf retries a forbidden watch.
"""


async def accessible_namespaces(kube: KubeClient, namespaces: Sequence[str]) -> tuple[str, ...]:
    """Return the namespaces in which the operator may list clusters.

    Deleting a namespace deletes its RoleBinding, and one forbidden watch would stop all the others.

    Raises:
        PermissionDenied: None is accessible. An empty result would mean all namespaces.
    """
    found = []
    refusal = None
    for namespace in namespaces:
        try:
            await kube.list_all(CurveCluster, namespace, missing_ok=True)
            found.append(namespace)
        except PermissionDenied as error:
            refusal = error
    if refusal and not found:
        raise refusal
    return tuple(found)


def unmanaged_clusters(clusters: Sequence[CurveCluster], operator_id: str, watched: Sequence[str]) -> list[str]:
    """Return the namespace/name of each cluster that has been left without an operator.

    These are the clusters outside the `watched` namespaces that this operator has managed.
    """
    return [
        f"{cluster.namespace}/{cluster.name}"
        for cluster in clusters
        if cluster.namespace not in watched
        and operator_of(cluster) == operator_id
        and names.FINALIZER in cluster.metadata.finalizers
    ]


async def monitor_namespaces(
    publisher: StatusPublisher, operator_id: str, namespaces: Sequence[str], watched: Sequence[str]
) -> None:
    """Warn periodically about unmanaged clusters, and return when the set of accessible namespaces changes.

    The watches are fixed at startup, so the operator then exits, and starts again with the new set.

    Args:
        publisher: Writes the warnings as events on the Lease.
        operator_id: The namespace/name of this operator's Lease.
        namespaces: The configured namespaces.
        watched: Those that were accessible at startup.
    """
    kube = publisher.kube
    namespace, _, name = operator_id.partition("/")
    for each in sorted(set(namespaces) - set(watched)):
        log.warning(
            "not watching a namespace because it does not exist or the operator has no permissions in it",
            namespace=each,
        )
    warned_about: list[str] = []
    warned_at = 0.0

    async def check() -> None:
        nonlocal warned_about, warned_at
        if await accessible_namespaces(kube, namespaces) != tuple(watched):
            log.info("the set of accessible namespaces has changed; restarting")
            raise StopRepeating
        clusters = await kube.list_all(CurveCluster, missing_ok=True)
        unmanaged = unmanaged_clusters(clusters, operator_id, watched)
        UNMANAGED_CLUSTERS.set(len(unmanaged))
        if unmanaged and (unmanaged != warned_about or abs(publisher.wall() - warned_at) > EVENT_REPEAT_SECONDS):
            text = (
                f"no operator manages cluster(s) {names.abbreviate(unmanaged)}: their daemons keep running, but "
                "certificates are not renewed. Add their namespaces to the Helm value operator.watchNamespaces"
            )
            log.warning(text)
            if lease := await kube.get(Lease, name, namespace):
                await publisher.emit_event(lease, EventText("Warning", "UnmanagedClusters", text))
            warned_about = unmanaged
            warned_at = publisher.wall()

    await repeat(
        "namespaces",
        check,
        interval=POLL_INTERVAL,
        restart_helps=True,
        log=log,
        failure="failed to check for clusters in unwatched namespaces",
    )
