"""Convert between the manifests that tests write and the structs that Curve reads."""

from collections.abc import Iterable

from curve_kube.client import KubeClient
from curve_kube.objects import catalog
from curve_kube.objects.core import Secret
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import KubeObject, Manifest

KINDS_BY_NAME = {kind.resource.kind: kind for kind in catalog.KINDS}


def decoded(manifests: Iterable[Manifest]) -> list[KubeObject]:
    """Return the structs of manifests, which need a `kind` but no `apiVersion`."""
    return [from_manifest(KINDS_BY_NAME[each["kind"]], each) for each in manifests]


def secret_value(secret: Manifest | None, key: str) -> bytes:
    return from_manifest(Secret, secret or {}).value(key)


async def list_manifests(
    kube: KubeClient, kind: type[KubeObject], namespace: str = "", labels: str = "", *, fields: str = ""
) -> list[Manifest]:
    return [each async for each in kube.list_manifests(kind, namespace, labels=labels, fields=fields)]
