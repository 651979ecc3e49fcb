"""Remove credentials from texts, because error messages, events and logs may quote them."""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, replace

from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.samples import Series

REDACTED = "REDACTED"

# The endings of names whose values are secret, including the abbreviations "ak" and "sk" of S3 keys.
_NAME = (
    r"(?:password|passwd|secret|token|credentials?|signature|authorization|"
    r"(?:access|secret|private|api)[_-]?key(?:[_-]?id)?|\b[as]k)"
)
SENSITIVE_NAME = re.compile(rf"{_NAME}$", re.IGNORECASE)
_SENSITIVE_TEXT = [
    re.compile(pattern, re.DOTALL)
    for pattern in (
        # The first group of each pattern is kept.
        r"()-----BEGIN [A-Z ]+-----.*?(?:-----END [A-Z ]+-----|\Z)",  # A PEM block, even a truncated one.
        r"()\beyJ[\w.-]{8,}",  # A JSON Web Token.
        r"()\b(?:AKIA|ASIA)[A-Z0-9]{16}\b",  # An AWS access key ID.
        r"(://)[^/\s@]+(?=@)",  # The user and password in a URL.
        r"\b(Bearer |Basic )[\w.~+/=-]+",  # The value of an Authorization header.
        rf"""(?i)({_NAME}\\?["']? ?[=:>] ?\\?["'])[^"'\n]+""",  # A quoted value after a sensitive name.
        rf"""(?i)({_NAME} ?[=:>] ?)[^\s"'\\&<]+""",  # The same without quotes.
    )
]


def redact_text(text: str, credentials: Iterable[str] = ()) -> str:
    """Remove the given credentials, and anything that has the form of a key, token or password."""
    # All searches use the original text, because one replacement could destroy the words that another looks for.
    spans = [(match.end(1), match.end()) for pattern in _SENSITIVE_TEXT for match in pattern.finditer(text)]
    spans += [match.span() for each in credentials for match in re.finditer(re.escape(each), text)]
    # Keep the text between the spans. Spans that overlap are replaced as one.
    kept = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            kept.append(text[position:start])
        position = max(position, end)
    return REDACTED.join([*kept, text[position:]])


def redact_states(states: Sequence[ClusterState], redact: Callable[[str], str] = redact_text) -> list[ClusterState]:
    """Return copies of the states in which `redact` has been applied to every string."""
    # The labels of metrics repeat thousands of times.
    redact_once = cache(redact)

    def copy(value: Any) -> Any:
        if isinstance(value, Series):
            return Series(copy(value.labels), value.values)
        if isinstance(value, Struct):
            return replace(value, **copy(asdict(value)))
        if isinstance(value, dict):
            return {name: copy(each) for name, each in value.items()}
        if isinstance(value, list):
            return [copy(each) for each in value]
        return redact_once(value) if isinstance(value, str) else value

    return [copy(state) for state in states]
