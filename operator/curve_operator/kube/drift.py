"""Detect drift between a desired manifest and the live object.

Only the fields in the manifest are compared, because the API server adds many others.
"""

from collections.abc import Mapping, Sequence
from typing import Any

LIST_KEYS = ("name", "key", "containerPort", "port", "mountPath", "type", "topologyKey", "uid")
"""Fields that can identify the items of a list, in order of preference."""
EMPTY: tuple[Any, ...] = (None, "", [], {}, 0, False)
"""Values that the API server omits when it stores an object."""


def first_difference(desired: Any, live: Any, path: str = "") -> str:
    """Return the path of the first desired field that is missing or different in `live`, or "" if all match."""
    if isinstance(desired, Mapping):
        if not isinstance(live, Mapping):
            return "" if not desired and live in EMPTY else path or "the object"
        for key, value in desired.items():
            if value in EMPTY and live.get(key) in EMPTY:
                continue
            found = first_difference(value, live.get(key), f"{path}.{key}" if path else key)
            if found:
                return found
        return ""
    if isinstance(desired, Sequence) and not isinstance(desired, (str, bytes)):
        if not isinstance(live, Sequence) or isinstance(live, (str, bytes)):
            return "" if not desired and live in EMPTY else path
        return _list_difference(desired, live, path)
    return "" if desired == live else path


def _list_difference(desired: Sequence[Any], live: Sequence[Any], path: str) -> str:
    key = _list_key(desired)
    if key:
        by_key = {str(item.get(key)): item for item in live if isinstance(item, Mapping)}
        for item in desired:
            found = first_difference(item, by_key.get(str(item[key])), f"{path}[{item[key]}]")
            if found:
                return found
        # Extra items, such as an added container or volume, are drift too, except in lists that other controllers
        # append to.
        return "" if len(live) == len(desired) or path.endswith(("ownerReferences", "tolerations")) else path
    if len(desired) != len(live):
        return path
    for index, (one, other) in enumerate(zip(desired, live, strict=True)):
        found = first_difference(one, other, f"{path}[{index}]")
        if found:
            return found
    return ""


def _list_key(items: Sequence[Any]) -> str:
    """Return the field that identifies the items, like a Kubernetes list-map key, or "" to compare by position."""
    for key in LIST_KEYS:
        values = [str(item[key]) for item in items if isinstance(item, Mapping) and key in item]
        if items and len(set(values)) == len(items):
            return key
    return ""
