"""kopf's part: watching. Every event of a resource or of what it owns wakes that one's worker, nothing more.

Low-level event handlers are used on purpose: they keep no progress, no diff base and no finalizer on the objects, so
there is no second place where a step could be remembered. A restart lists everything, which wakes every cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import kopf

from curve_operator import names
from curve_operator.api import kinds
from curve_operator.metrics import WATCH_EVENTS

Wake = Callable[[str, str, str], None]
"""Kind, namespace, name."""

OWNED = (("apps", "v1", "statefulsets"), ("apps", "v1", "deployments"), ("", "v1", "secrets"), ("", "v1", "configmaps"))


class News:
    """Which events of file systems are worth a round. Not their usage: while somebody writes, every round would change
    it, and so wake the next one."""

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
    found = kopf.OperatorRegistry()
    news = News()

    def wake_all(label: str | None, namespace: str | None, name: str | None) -> None:
        """Objects do not say of which kind their cluster is; the round of one that does not exist ends at once."""
        for each in kinds.ALL:
            if each.label == label and namespace and name:
                wake(each.kind, namespace, name)

    for resource in kinds.ALL:

        @kopf.on.event(names.GROUP, names.VERSION, resource.plural, registry=found, id=resource.plural, param=resource)
        async def own(event: kopf.RawEvent, param: Any = None, **_: Any) -> None:
            body: Mapping[str, Any] = event["object"]
            namespace, name = body["metadata"]["namespace"], body["metadata"]["name"]
            WATCH_EVENTS.labels("filesystem" if param is kinds.FILESYSTEM else "cluster").inc()
            if param is not kinds.FILESYSTEM:
                wake(param.kind, namespace, name)
            elif news(body, deleted=event["type"] == "DELETED"):
                wake(param.kind, namespace, name)
                wake_all(
                    names.APPLICATION, namespace, body["spec"].get("clusterName")
                )  # its deletion may wait for this

    ours = {names.LABEL_MANAGED_BY: names.FIELD_MANAGER}
    for group, version, plural in OWNED:

        @kopf.on.event(group, version, plural, registry=found, id=f"owned-{plural}", labels=ours)
        async def owned(namespace: str | None, labels: Mapping[str, str], plural: str = plural, **_: Any) -> None:
            WATCH_EVENTS.labels(plural).inc()
            wake_all(labels.get(names.LABEL_NAME), namespace, labels.get(names.LABEL_INSTANCE))

    @kopf.on.login(registry=found, id="login")
    def login(settings: kopf.OperatorSettings, **_: Any) -> kopf.ConnectionInfo | None:
        return kopf.login_with_service_account(settings=settings) or kopf.login_with_kubeconfig(settings=settings)

    return found


def settings() -> kopf.OperatorSettings:
    found = kopf.OperatorSettings()
    found.posting.enabled = False  # events are ours to write, on transitions only
    found.peering.standalone = True  # leadership is the Lease's
    found.scanning.disabled = True  # resources are fixed; needs no right on CRDs
    found.watching.server_timeout = 300
    found.watching.client_timeout = 330
    found.watching.connect_timeout = 10
    for owned in OWNED:  # a handler's labels filter only here, after every Secret of the cluster has been sent
        found.watching.label_selectors[owned] = f"{names.LABEL_MANAGED_BY}={names.FIELD_MANAGER}"
    return found
