"""Remove credentials from the objects and texts of a support bundle.

The bundle reads no Secret or ConfigMap. This module covers credentials that were put elsewhere.
"""

from typing import Any

from curve_operator import names
from curve_storage.diagnosis.redaction import REDACTED, SENSITIVE_NAME, redact_text

_KEPT_ANNOTATIONS = (f"{names.GROUP}/", "pv.kubernetes.io/", "volume.kubernetes.io/", "storageclass.kubernetes.io/")
_MIN_CREDENTIAL_LENGTH = 6
"""Shorter values are not removed from texts, where they would match ordinary words."""


class Redactor:
    """Removes credentials from the Kubernetes objects and logs that go into a support bundle."""

    def __init__(self, objects: list[dict[str, Any]]) -> None:
        """Remember the credentials in `objects`, to remove them wherever else they appear.

        Pass no objects of tenants, who could otherwise erase any word from the logs.
        """
        self._seen: set[str] = set()
        self._credentials: frozenset[str] = frozenset()
        # This pass only fills `_seen`. The result is frozen, so objects that are redacted later add nothing to it.
        self.redact_object(objects)
        self._credentials = frozenset(self._seen)

    def redact_object(self, value: Any, key: str = "") -> Any:
        """Return a copy of JSON data without environment values, foreign annotations and credentials.

        `key` is the name under which `value` appears. If that name suggests a credential, the whole value is removed.
        """
        if isinstance(value, list):
            # In a command line, the name of a value is the preceding option.
            keys = [key, *(each if isinstance(each, str) and each.startswith("--") else key for each in value)]
            return [self.redact_object(each, name) for each, name in zip(value, keys, strict=False)]
        if isinstance(value, dict):
            if key.lower().endswith("annotations"):
                value = {name: each if name.startswith(_KEPT_ANNOTATIONS) else REDACTED for name, each in value.items()}
            elif "name" in value and "value" in value:
                # This is an environment variable or an HTTP header.
                self._remember(value["name"], str(value["value"]))
                value = {**value, "value": REDACTED}
            return {name: self.redact_object(each, name) for name, each in value.items() if name != "managedFields"}
        if isinstance(value, str) and value:
            self._remember(key, value)
            return REDACTED if SENSITIVE_NAME.search(key) else self.redact_text(value)
        return value

    def redact_text(self, text: str) -> str:
        """Remove the credentials found in the objects, and anything that looks like a key, token or password."""
        return redact_text(text, self._credentials)

    def _remember(self, name: str, value: str) -> None:
        # A field such as `restUsersSecret` holds only the name of a Secret, which other objects may share.
        is_reference = name.endswith("Secret")
        if SENSITIVE_NAME.search(name) and not is_reference and len(value) >= _MIN_CREDENTIAL_LENGTH:
            self._seen.add(value)
