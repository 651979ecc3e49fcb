"""Watch CurveClusters and CurveFilesystems with kopf. Every event of a resource only wakes that resource's worker.

kopf's low-level event handlers are used on purpose. They store no progress, diff base or finalizer on the objects, so
there is no second source of state. After a restart kopf lists all objects, which wakes every worker.
"""

from typing import Any

import kopf

from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator import names
from curve_operator.api import kinds
from curve_operator.api.filesystem import FilesystemStatus
from curve_operator.api.stored_status import read_status
from curve_operator.metrics import WATCH_EVENTS
from curve_operator.runtime.owned_watches import Wake


class FilesystemEventFilter:
    """A filter that passes only the CurveFilesystem events that need a reconcile.

    Changes of usage are ignored. While a client writes, every reconcile would update the usage and trigger the next
    one.
    """

    def __init__(self) -> None:
        self._last: dict[str, tuple[object, ...]] = {}

    def __call__(self, resource: CurveFilesystem, *, deleted: bool) -> bool:
        metadata = resource.metadata
        is_in_use = bool(read_status(FilesystemStatus, resource.status).in_use)
        now = (metadata.generation, metadata.annotations, metadata.finalizers, metadata.deletion_timestamp, is_in_use)
        before = self._last.pop(resource.uid, None)
        if not deleted:
            self._last[resource.uid] = now
        return deleted or now != before


def registry(wake: Wake) -> kopf.OperatorRegistry:
    """Return a kopf registry whose handlers call `wake` for the affected resources."""
    found = kopf.OperatorRegistry()
    needs_reconcile = FilesystemEventFilter()

    @kopf.on.event(names.GROUP, names.VERSION, kinds.CLUSTER.plural, registry=found, id=kinds.CLUSTER.plural)
    async def cluster(event: kopf.RawEvent, **_: Any) -> None:
        resource = from_manifest(CurveCluster, event["object"])
        WATCH_EVENTS.labels("cluster").inc()
        wake(names.KIND, resource.namespace, resource.name)

    @kopf.on.event(names.GROUP, names.VERSION, kinds.FILESYSTEM.plural, registry=found, id=kinds.FILESYSTEM.plural)
    async def filesystem(event: kopf.RawEvent, **_: Any) -> None:
        resource = from_manifest(CurveFilesystem, event["object"])
        WATCH_EVENTS.labels("filesystem").inc()
        if needs_reconcile(resource, deleted=event["type"] == "DELETED"):
            wake(names.FILESYSTEM_KIND, resource.namespace, resource.name)
            # The cluster's deletion may be waiting for this file system.
            if resource.cluster_name:
                wake(names.KIND, resource.namespace, resource.cluster_name)

    @kopf.on.login(registry=found, id="login")
    def login(settings: kopf.OperatorSettings, **_: Any) -> kopf.ConnectionInfo | None:
        return kopf.login_with_service_account(settings=settings) or kopf.login_with_kubeconfig(settings=settings)

    return found


def settings() -> kopf.OperatorSettings:
    found = kopf.OperatorSettings()
    # The operator writes its own events, and only on transitions.
    found.posting.enabled = False
    # Leader election uses a Lease instead of kopf's peering.
    found.peering.standalone = True
    # The resource kinds are fixed, so no permission to read CRDs is needed.
    found.scanning.disabled = True
    found.watching.server_timeout = 300
    found.watching.client_timeout = 330
    found.watching.connect_timeout = 10
    return found
