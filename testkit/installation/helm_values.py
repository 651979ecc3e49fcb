"""Combine the values of a Helm chart."""

from typing import Any


def merged(defaults: Any, own: Any) -> Any:
    """Merge values as Helm does: maps are merged, null removes a default, and anything else replaces it."""
    if not (isinstance(defaults, dict) and isinstance(own, dict)):
        return own
    result = dict(defaults)
    for key, value in own.items():
        if value is None:
            result.pop(key, None)
        else:
            result[key] = merged(defaults.get(key), value)
    return result
