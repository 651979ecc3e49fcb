"""The Kubernetes objects that the operator has created for one cluster or one object store."""

from collections.abc import Iterable, Iterator

from curve_kube.objects.catalog import kind_of
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import KubeObject, Manifest


class OwnedObjects:
    """The live objects of one owner, each as a struct and as its whole manifest.

    Planning reads the structs. The manifests are for the comparison with the desired state, and for parts that are
    copied into a new manifest and so must not lose a field. Iteration is ordered by kind and name.

    Raises:
        MalformedObject: A manifest cannot be decoded.
    """

    def __init__(self, manifests: Iterable[Manifest] = ()) -> None:
        objects = {}
        self._manifests: dict[tuple[str, str], Manifest] = {}
        for manifest in manifests:
            item = from_manifest(kind_of(manifest), manifest)
            key = (item.resource.kind, item.name)
            objects[key] = item
            self._manifests[key] = manifest
        self._objects = {key: objects[key] for key in sorted(objects)}

    def __iter__(self) -> Iterator[KubeObject]:
        return iter(self._objects.values())

    def __len__(self) -> int:
        return len(self._objects)

    def get[K: KubeObject](self, kind: type[K], name: str) -> K | None:
        item = self._objects.get((kind.resource.kind, name))
        return item if isinstance(item, kind) else None

    def of_kind[K: KubeObject](self, kind: type[K]) -> list[K]:
        return [item for item in self if isinstance(item, kind)]

    def manifest_of(self, item: KubeObject) -> Manifest:
        """Return all fields of one of these objects."""
        return self._manifests[item.resource.kind, item.name]
