"""Make the changes to Kubernetes objects that the plans of clusters and of file systems have in common."""

from collections.abc import Sequence

from curve_kube.client import KubeClient
from curve_kube.objects.catalog import kind_of
from curve_kube.objects.custom import CustomResource
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.model.owned_objects import OwnedObjects


async def apply_manifest(kube: KubeClient, live: OwnedObjects, manifest: Manifest) -> bool:
    """Create or update an object by server-side apply, and return whether it differs from the one in `live` now."""
    kind = kind_of(manifest)
    after = from_manifest(kind, await kube.apply(kind, manifest, names.FIELD_MANAGER))
    before = live.get(kind, after.name)
    return before is None or before.metadata.resource_version != after.metadata.resource_version


async def set_finalizers(kube: KubeClient, resource: CustomResource, finalizers: Sequence[str]) -> None:
    """Replace the finalizers of a resource.

    Raises:
        Aborted: The resource has changed since it was read, so a new finalizer could be lost.
    """
    changes = {"metadata": {"finalizers": [*finalizers]}}
    version = resource.metadata.resource_version
    await kube.patch(type(resource), resource.name, resource.namespace, changes, version=version)
