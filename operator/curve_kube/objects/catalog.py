"""Find the struct of a kind by the names that a manifest uses for it."""

from collections.abc import Mapping
from typing import Any, Final

from curve_kube.objects import access, core, custom, pods, snapshots, storage, workloads
from curve_kube.objects.meta import KubeObject

KINDS: Final[tuple[type[KubeObject], ...]] = tuple(
    member
    for module in (access, core, custom, pods, snapshots, storage, workloads)
    for member in vars(module).values()
    # A base class such as Workload has no resource.
    if isinstance(member, type) and member.__module__ == module.__name__
    if issubclass(member, KubeObject) and hasattr(member, "resource")
)
_BY_NAME: Final = {(kind.resource.api_version, kind.resource.kind): kind for kind in KINDS}


def find_kind(api_version: str, kind: str) -> type[KubeObject]:
    """Return the struct of a kind. Raises KeyError if Curve does not use that kind."""
    return _BY_NAME[api_version, kind]


def kind_of(manifest: Mapping[str, Any]) -> type[KubeObject]:
    """Return the struct of the kind that a manifest names."""
    return find_kind(manifest["apiVersion"], manifest["kind"])
