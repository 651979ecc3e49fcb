"""The suffix of the names of a cluster's Secrets, which changes whenever the credentials are replaced after a leak.

The API server authorizes a watch only when it begins. An intruder who has opened a watch on a Secret as a node
therefore receives every later content of that name, even if the Secret is deleted and created again. New keys are safe
only under a name that is new, and that nobody could predict. For example, the token keys are in:

    curve-keyring                       before the first replacement
    curve-keyring-1-3f09c1d2e4b5a697    after it
    curve-keyring-2-b81e77a0c95d2f43    after the second

The suffix with the highest serial number is the current one. A Secret with any other suffix is *superseded*.
"""

import re
from collections.abc import Callable, Iterable

_RANDOM_BYTES = 8
_SUFFIX = re.compile(r"-([0-9]+)-[0-9a-f]{16}$")


def suffix_of(name: str) -> str:
    """Return the suffix of a Secret's name, or "" if it has none."""
    match = _SUFFIX.search(name)
    return match[0] if match else ""


def with_suffix(name: str, suffix: str) -> str:
    """Return the name with `suffix` instead of the one that it has."""
    return name.removesuffix(suffix_of(name)) + suffix


def serial_of(name: str) -> int:
    """Return the serial number in a name or suffix, or 0 if there is none."""
    match = _SUFFIX.search(name)
    return int(match[1]) if match else 0


def newest_suffix(names: Iterable[str]) -> str:
    """Return the suffix with the highest serial number among these names or suffixes."""
    return max(map(suffix_of, names), key=lambda suffix: (serial_of(suffix), suffix), default="")


def next_suffix(current: str, random: Callable[[int], bytes]) -> str:
    return f"-{serial_of(current) + 1}-{random(_RANDOM_BYTES).hex()}"
