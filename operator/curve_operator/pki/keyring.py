"""Generate and rotate the keyring with which a cluster signs access tokens.

A new key is first distributed, later activated, and removed some time after it has been replaced. The file has the
format that `wire.token` reads: {"active": key ID, "keys": {key ID: base64 of 32 bytes}}. A key ID, or `kid`, is "k1",
"k2" and so on.
"""

import base64
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

ROTATE_AFTER = timedelta(days=30)
ACTIVATE_AFTER = timedelta(hours=1)
"""The time from creating a key until it signs. Every daemon has reloaded the keyring by then."""
REMOVE_AFTER = timedelta(days=2)
"""The time from replacing a key until its tokens are rejected. It far exceeds the lifetime of a token."""
CLOCK_SKEW = timedelta(days=1)
"""How far a recorded time may be in the future before it counts as written with a wrong clock."""
KEY_BYTES = 32


@dataclass(frozen=True)
class Keyring:
    """The signing keys and their history.

    Attributes:
        created: When each key was created.
        replaced: When each replaced key stopped signing.
    """

    active: str
    keys: dict[str, str]
    created: dict[str, datetime]
    replaced: dict[str, datetime]

    def document(self) -> bytes:
        """Return the keyring file that the daemons read."""
        return json.dumps({"active": self.active, "keys": self.keys}, sort_keys=True).encode()

    def history(self) -> str:
        """Return the keys' timestamps as JSON, which is stored in an annotation of the Secret."""
        return json.dumps(
            {
                "made": {kid: when.isoformat() for kid, when in self.created.items()},
                "replaced": {kid: when.isoformat() for kid, when in self.replaced.items()},
            },
            sort_keys=True,
        )


def parse(document: bytes, history: str, now: datetime) -> Keyring:
    """Parse a keyring file and its history. Keys of unknown age count as created now.

    Raises:
        ValueError: The document is not a keyring.
    """
    data = json.loads(document)
    keys = dict(data["keys"])
    if data["active"] not in keys:
        raise ValueError("invalid keyring: the active key is missing from its keys")
    past = json.loads(history) if history else {}
    created = {kid: datetime.fromisoformat(text) for kid, text in past.get("made", {}).items() if kid in keys}
    replaced = {kid: datetime.fromisoformat(text) for kid, text in past.get("replaced", {}).items() if kid in keys}
    return Keyring(data["active"], keys, {kid: created.get(kid, now) for kid in keys}, replaced)


def generate(now: datetime, random: Callable[[int], bytes]) -> Keyring:
    return Keyring("k1", {"k1": _key(random)}, {"k1": now}, {})


def add_key(ring: Keyring, now: datetime, random: Callable[[int], bytes]) -> Keyring:
    """Add a key that is accepted, but does not sign yet."""
    kid = f"k{max(_number(name) for name in ring.keys) + 1}"
    return Keyring(ring.active, {**ring.keys, kid: _key(random)}, {**ring.created, kid: now}, ring.replaced)


def activate_newest(ring: Keyring, now: datetime) -> Keyring:
    """Let the newest key sign. All others count as replaced, and are still accepted."""
    newest = max(ring.keys, key=_number)
    replaced = {kid: ring.replaced.get(kid, now) for kid in ring.keys if kid != newest}
    return Keyring(newest, ring.keys, ring.created, replaced)


def keep_only_active(ring: Keyring) -> Keyring:
    kid = ring.active
    return Keyring(kid, {kid: ring.keys[kid]}, {kid: ring.created[kid]}, {})


def rotate(ring: Keyring, now: datetime, random: Callable[[int], bytes]) -> tuple[Keyring, str]:
    """Return the keyring after the next rotation step, and the reason for the step, which is "" if none is due."""
    if any(when > now + CLOCK_SKEW for when in (*ring.created.values(), *ring.replaced.values())):
        # Otherwise the rotation would stop until that time.
        corrected = replace(
            ring,
            created={kid: min(when, now) for kid, when in ring.created.items()},
            replaced={kid: min(when, now) for kid, when in ring.replaced.items()},
        )
        return corrected, "correcting times that are in the future, because a clock is or was wrong"
    expired = [kid for kid, when in ring.replaced.items() if kid != ring.active and now - when >= REMOVE_AFTER]
    if expired:
        reason = f"removing key {expired[0]}: it was replaced {REMOVE_AFTER.days} days ago, so its tokens have expired"
        return _remove_keys(ring, set(expired)), reason
    # A key that is neither active nor replaced is being distributed. No further key is added until it signs.
    not_yet_active = [kid for kid in ring.keys if kid != ring.active and kid not in ring.replaced]
    if not_yet_active:
        newest = max(not_yet_active, key=_number)
        if now - ring.created[newest] < ACTIVATE_AFTER:
            return ring, ""
        activated = replace(ring, active=newest, replaced={**ring.replaced, ring.active: now})
        return activated, f"activating key {newest}: it has been distributed to all daemons"
    if now - ring.created[ring.active] >= ROTATE_AFTER:
        return add_key(ring, now, random), f"distributing a new key: key {ring.active} is {ROTATE_AFTER.days} days old"
    return ring, ""


def _key(random: Callable[[int], bytes]) -> str:
    return base64.b64encode(random(KEY_BYTES)).decode()


def _number(kid: str) -> int:
    digits = kid.removeprefix("k")
    return int(digits) if digits.isdigit() else 0


def _remove_keys(ring: Keyring, removed: set[str]) -> Keyring:
    return Keyring(
        ring.active,
        keys={kid: key for kid, key in ring.keys.items() if kid not in removed},
        created={kid: when for kid, when in ring.created.items() if kid not in removed},
        replaced={kid: when for kid, when in ring.replaced.items() if kid not in removed},
    )
