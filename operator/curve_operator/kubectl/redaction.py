"""Remove credentials from the objects and texts of a support bundle.

The bundle reads no Secret or ConfigMap. This module covers credentials that were put elsewhere.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any

from curve_operator import names

REDACTED = "REDACTED"

_NAME = (
    r"(?:password|passwd|secret|token|credentials?|signature|authorization|"
    r"(?:access|secret|private|api)[_-]?key(?:[_-]?id)?|\b[as]k)"
)
_SENSITIVE_NAME = re.compile(rf"{_NAME}$", re.IGNORECASE)
_SENSITIVE_TEXT = [
    re.compile(pattern, re.DOTALL)
    for pattern in (
        # The first group of each pattern is kept.
        r"()-----BEGIN [A-Z ]+-----.*?(?:-----END [A-Z ]+-----|\Z)",
        r"()\beyJ[\w-]+\.[\w-]+\.[\w-]*",
        r"()\b(?:AKIA|ASIA)[A-Z0-9]{16}\b",
        r"(://)[^/\s@]+(?=@)",
        r"\b(Bearer |Basic )[\w.~+/=-]+",
        rf"""(?i)({_NAME}\\?["']? ?[=:>] ?\\?["'])[^"'\n]+""",
        rf"""(?i)({_NAME} ?[=:>] ?)[^\s"'\\&<]+""",
    )
]
_KEPT_ANNOTATIONS = (f"{names.GROUP}/", "pv.kubernetes.io/", "volume.kubernetes.io/", "storageclass.kubernetes.io/")
_MIN_CREDENTIAL_LENGTH = 6
"""Shorter values are not removed from texts, where they would match ordinary words."""


class Redactor:
    """Redacts objects and texts."""

    def __init__(self, objects: list[dict[str, Any]]) -> None:
        """Remember the credentials in `objects`, to remove them wherever else they appear."""
        self._credentials: set[str] = set()
        self.redact_object(objects)
        # The labels of metrics repeat thousands of times.
        self._redact_string = cache(self.redact_text)

    def redact_object(self, value: Any, key: str = "") -> Any:
        """Return a copy of JSON data without environment values, foreign annotations and credentials."""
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
            return REDACTED if _SENSITIVE_NAME.search(key) else self.redact_text(value)
        return value

    def redact_strings(self, value: Any) -> Any:
        """Return a copy of JSON data in which `redact_text` has been applied to every string."""
        if isinstance(value, dict):
            return {name: self.redact_strings(each) for name, each in value.items()}
        if isinstance(value, list):
            return [self.redact_strings(each) for each in value]
        return self._redact_string(value) if isinstance(value, str) else value

    def redact_text(self, text: str) -> str:
        """Remove the remembered credentials, and anything that has the form of a key, token or password."""
        for credential in sorted(self._credentials, key=len, reverse=True):
            text = text.replace(credential, REDACTED)
        for pattern in _SENSITIVE_TEXT:
            text = pattern.sub(rf"\1{REDACTED}", text)
        return text

    def _remember(self, name: str, value: str) -> None:
        # A field such as `restUsersSecret` holds only the name of a Secret, which other objects may share.
        is_reference = name.endswith("Secret")
        if _SENSITIVE_NAME.search(name) and not is_reference and len(value) >= _MIN_CREDENTIAL_LENGTH:
            self._credentials.add(value)
