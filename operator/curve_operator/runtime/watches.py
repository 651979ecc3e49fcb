"""Watch resources with kopf. Every event of a resource, or of an object it owns, only wakes that resource's worker.

kopf's low-level event handlers are used on purpose. They store no progress, diff base or finalizer on the objects, so
there is no second source of state. After a restart kopf lists all objects, which wakes every worker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import kopf

from curve_operator import names
from curve_operator.api import kinds
from curve_operator.metrics import WATCH_EVENTS

Wake = Callable[[str, str, str], None]
"""A callback that takes the kind, namespace and name of a resource to reconcile."""

OWNED = (("apps", "v1", "statefulsets"), ("apps", "v1", "deployments"), ("", "v1", "secrets"), ("", "v1", "configmaps"))


class FilesystemEventFilter:
    """A filter that passes only the CurveFilesystem events that need a reconcile.

    Changes of usage are ignored. While a client writes, every reconcile would update the usage and trigger the next
    one.
    """

    def __init__(self) -> None:
        self._last: dict[str, list[object]] = {}

    def __call__(self, resource: Mapping[str, Any], *, deleted: bool) -> bool:
        metadata = resource["metadata"]
        now = [metadata.get(key) for key in ("generation", "annotations", "finalizers", "deletionTimestamp")]
        now.append(bool((resource.get("status") or {}).get("inUse")))
        before = self._last.pop(metadata["uid"], None)
        if not deleted:
            self._last[metadata["uid"]] = now
        return deleted or now != before


def registry(wake: Wake) -> kopf.OperatorRegistry:
    """Return a kopf registry whose handlers call `wake` for the affected resources."""
    found = kopf.OperatorRegistry()
    needs_reconcile = FilesystemEventFilter()

    def wake_owner(label: str | None, namespace: str | None, name: str | None) -> None:
        """Request a reconcile of the named resource of the kind whose objects carry this application label."""
        for each in kinds.WATCHED:
            if each.label == label and namespace and name:
                wake(each.kind, namespace, name)

    for resource in kinds.WATCHED:

        @kopf.on.event(names.GROUP, names.VERSION, resource.plural, registry=found, id=resource.plural, param=resource)
        async def own(event: kopf.RawEvent, param: Any = None, **_: Any) -> None:
            body: Mapping[str, Any] = event["object"]
            namespace, name = body["metadata"]["namespace"], body["metadata"]["name"]
            WATCH_EVENTS.labels("filesystem" if param is kinds.FILESYSTEM else "cluster").inc()
            if param is not kinds.FILESYSTEM:
                wake(param.kind, namespace, name)
            elif needs_reconcile(body, deleted=event["type"] == "DELETED"):
                wake(param.kind, namespace, name)
                wake_owner(
                    names.APPLICATION, namespace, body["spec"].get("clusterName")
                )  # The cluster's deletion may be waiting for this file system.

    ours = {names.LABEL_MANAGED_BY: names.FIELD_MANAGER}
    for group, version, plural in OWNED:

        @kopf.on.event(group, version, plural, registry=found, id=f"owned-{plural}", labels=ours)
        async def owned(namespace: str | None, labels: Mapping[str, str], plural: str = plural, **_: Any) -> None:
            WATCH_EVENTS.labels(plural).inc()
            application, instance = labels.get(names.LABEL_NAME), labels.get(names.LABEL_INSTANCE)
            if instance and application == names.STORE_APPLICATION:
                instance = names.parse_added_store(instance)[0]
            wake_owner(application, namespace, instance)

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
    # Filter on the server. A handler's label filter applies only after the API server has sent every Secret.
    for owned in OWNED:
        found.watching.label_selectors[owned] = f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"
    return found
