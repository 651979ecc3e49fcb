"""Fill the text fields of Kubernetes objects with a hostile value, wherever the API server accepts it."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec.inspect

from curve_kube.client import KubeClient
from curve_kube.objects.catalog import kind_of
from curve_kube.objects.meta import Manifest
from curve_storage.errors import InvalidArgument, PermissionDenied

FieldPath = tuple[str | int, ...]
"""The keys and list indexes that lead to a field."""
_MAP_KEY = "csi.curve.io/note"


def list_text_fields(info: msgspec.inspect.Type, path: FieldPath = ()) -> Iterator[FieldPath]:
    """Yield each text field of a struct of `curve_kube.objects`, and so each one that Curve can read."""
    match info:
        case msgspec.inspect.StrType():
            yield path
        case msgspec.inspect.StructType():
            for field in info.fields:
                yield from list_text_fields(field.type, (*path, field.encode_name))
        case msgspec.inspect.UnionType():
            for member in info.types:
                yield from list_text_fields(member, path)
        case msgspec.inspect.CollectionType():
            yield from list_text_fields(info.item_type, (*path, 0))
        case msgspec.inspect.DictType():
            yield from list_text_fields(info.value_type, (*path, _MAP_KEY))


def _with_default(part: Any, path: FieldPath, value: str) -> Any:
    """Return a copy of a part of a manifest, in which a field has `value` unless it had a value before."""
    if not path:
        return value if part is None else part
    key, rest = path[0], path[1:]
    if isinstance(key, int):
        first, *others = part or [None]
        return [_with_default(first, rest, value), *others]
    return {**(part or {}), key: _with_default((part or {}).get(key), rest, value)}


async def create_filled(kube: KubeClient, base: Manifest, value: str, more: Sequence[FieldPath] = ()) -> Manifest:
    """Create an object, including its status, with `value` in every text field that `base` leaves out.

    Fields for which the API server refuses the value remain empty. `more` are fields that the kind's struct lacks.
    """
    kind = kind_of(base)
    paths = [*list_text_fields(msgspec.inspect.type_info(kind)), *more]
    manifest = copy.deepcopy(base)
    status = manifest.pop("status", None)
    # A client cannot choose these.
    assigned = {("metadata", key) for key in ("uid", "resourceVersion", "namespace")}
    for path in paths:
        candidate = _with_default(manifest, path, value)
        if path[0] != "status" and path not in assigned and candidate != manifest:
            with suppress(InvalidArgument, PermissionDenied):
                await kube.create(kind, candidate, dry_run=True)
                manifest = candidate
    stored = await kube.create(kind, manifest)
    if status is None:
        return stored

    async def set_status(wanted: Manifest) -> Manifest:
        metadata = stored["metadata"]
        changes = {"status": wanted}
        return await kube.patch(kind, metadata["name"], metadata.get("namespace", ""), changes, subresource="status")

    stored = await set_status(status)
    for path in paths:
        if path[0] == "status" and (candidate := _with_default(status, path[1:], value)) != status:
            with suppress(InvalidArgument):
                stored = await set_status(candidate)
                status = candidate
    return stored
