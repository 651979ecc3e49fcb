"""Build the label and field selectors of requests. A key or a value can never add a term to a selector.

The client accepts only a `Selector`, and only this module creates one.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NewType

from curve_storage.errors import InvalidArgument

Selector = NewType("Selector", str)
EVERYTHING: Final = Selector("")

_KEY: Final = re.compile(r"([a-z0-9][a-z0-9.-]*/)?[A-Za-z0-9][A-Za-z0-9_.-]*")
_VALUE: Final = re.compile(r"([A-Za-z0-9][A-Za-z0-9_.-]*)?")
_FORMS: Final = {"In": "{} in ({})", "NotIn": "{} notin ({})", "Exists": "{}", "DoesNotExist": "!{}"}


def match_labels(labels: Mapping[str, str]) -> Selector:
    """Select the objects that have all these labels. Raises InvalidArgument for text that no label can have."""
    return Selector(",".join(f"{_check(_KEY, key)}={_check(_VALUE, value)}" for key, value in labels.items()))


def match_expression(key: str, operator: str, values: Sequence[str] = ()) -> Selector:
    """Select by one label, with an operator of `matchExpressions` such as "NotIn". Raises InvalidArgument."""
    return Selector(_FORMS[operator].format(_check(_KEY, key), ",".join(_check(_VALUE, each) for each in values)))


def match_fields(fields: Mapping[str, str]) -> Selector:
    """Select the objects whose fields, such as `spec.nodeName`, have these values."""
    escaped = {_check(_KEY, key): re.sub(r"[\\,=]", r"\\\g<0>", value) for key, value in fields.items()}
    return Selector(",".join(f"{key}={value}" for key, value in escaped.items()))


def match_all(*selectors: Selector) -> Selector:
    """Select the objects that match each of the selectors."""
    return Selector(",".join(filter(None, selectors)))


def from_command_line(text: str) -> Selector:
    """Return a selector that the user has typed. Never pass text from an object."""
    return Selector(text)


def _check(pattern: re.Pattern[str], text: str) -> str:
    if not pattern.fullmatch(text):
        raise InvalidArgument(
            f"cannot select objects by {text[:100]!r}, which is not a valid key or value of a label",
            todo="Use letters, digits, dashes, dots and underscores",
        )
    return text
