"""Watch the objects that clusters and file systems own, and have the owner reconciled when one changes.

These watches do not use kopf, which reads a list in one response. Any tenant of a watched namespace can give large
objects the operator's labels.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from curve_kube.client import KubeClient
from curve_kube.objects.core import ConfigMap, Secret
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.workloads import Deployment, Job, StatefulSet
from curve_kube.selectors import match_labels
from curve_kube.watch_cache import WatchCache
from curve_operator import names
from curve_operator.metrics import WATCH_EVENTS

Wake = Callable[[str, str, str], None]
"""A callback that takes the kind, namespace and name of a resource to reconcile."""

OWNED: Final[tuple[type[KubeObject], ...]] = (StatefulSet, Deployment, Secret, ConfigMap, Job)
_SELECTOR: Final = match_labels({names.LABEL_MANAGED_BY: names.FIELD_MANAGER})
_WATCH_SECONDS: Final = 60
"""The duration of one watch request. Each needs a new connection, and there are five for each namespace."""


@dataclass(frozen=True, slots=True)
class _Owned:
    """What is kept of an owned object. With `version`, each change of the object also changes this summary."""

    owner_kind: str
    namespace: str
    owner: str
    version: str


def _summarize(item: KubeObject) -> _Owned | None:
    """Return None if the object's labels name no owner."""
    application = item.metadata.labels.get(names.LABEL_NAME)
    instance = item.metadata.labels.get(names.LABEL_INSTANCE)
    version = item.metadata.resource_version
    if instance and application == names.APPLICATION:
        return _Owned(names.KIND, item.namespace, instance, version)
    if instance and application == names.STORE_APPLICATION:
        # The instance of an object store is FILESYSTEM, or FILESYSTEM.NUMBER for one that was added later.
        return _Owned(names.FILESYSTEM_KIND, item.namespace, names.parse_added_store(instance)[0], version)
    return None


async def serve(kube: KubeClient, namespaces: Sequence[str], wake_owner: Wake) -> None:
    """Watch `namespaces`, or all namespaces if it is empty, until cancelled.

    `wake_owner` is called for the resource that an object's labels name. Anyone can set those labels, so that resource
    need not exist.
    """
    async with asyncio.TaskGroup() as tasks:
        for namespace in namespaces or ("",):
            for kind in OWNED:
                tasks.create_task(_watch(kube, kind, namespace, wake_owner))


async def _watch(kube: KubeClient, kind: type[KubeObject], namespace: str, wake_owner: Wake) -> None:
    def wake(owned: _Owned) -> None:
        WATCH_EVENTS.labels(kind.resource.plural).inc()
        wake_owner(owned.owner_kind, owned.namespace, owned.owner)

    cache = WatchCache(
        kube, kind, _summarize, on_summary=wake, namespace=namespace, labels=_SELECTOR, watch_seconds=_WATCH_SECONDS
    )
    await cache.run()
