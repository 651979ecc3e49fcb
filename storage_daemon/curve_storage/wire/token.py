"""Capability tokens, which authorize requests on the data plane.

A token is a MessagePack body followed by its HMAC-SHA256 under one key of the cluster's keyring. The MDS signs tokens
and the servers verify them, so all of them have the keyring file, which is reloaded when it changes. To rotate keys,
add a key and make it active, then remove the old key once its last token has expired. A server closes the
connections whose token was signed with a key that has been removed.
"""

import base64
import hmac
import json
import os
import re
import secrets
import sys
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.clock import Clock, SystemClock
from curve_storage.errors import ConfigError, PermissionDenied, Unauthenticated

CLUSTER_SCOPE = "cluster"
"""The scope of the daemons' tokens, which grants everything. All other scopes have the form `<kind>:<id>`."""
VOLUME = "volume"
SNAPSHOT = "snapshot"
RESTORE = "restore"
"""The kind of scope that allows only filling the unrestored blocks of a volume."""
MAX_LIFETIME_SECONDS = 86400.0
"""The longest time for which a token may be issued."""
MAX_REMAINING_SECONDS = 2 * MAX_LIFETIME_SECONDS
"""A token that expires later than this is refused. The margin allows for a verifier whose clock is a day behind."""
_MAC_SIZE = 32
_MAX_TOKEN = 1024
_REREAD_INTERVAL = 1.0
_KEY_SIZE = 32
_SCOPE = re.compile(r"([a-z]+):(0*[1-9][0-9]{0,19})", re.ASCII)


def scope(kind: str, number: int) -> str:
    """Return the token scope "<kind>:<number>", which limits a token to one object, such as "volume:7".

    `kind` is a lower-case word, and `number` is an ID of at least 1.
    """
    return f"{kind}:{number}"


def volume_scope(volume_id: int) -> str:
    return scope(VOLUME, volume_id)


def snapshot_scope(volume_id: int) -> str:
    """Return the scope for reading one snapshot of a volume. The token's epoch is the number of that snapshot."""
    return scope(SNAPSHOT, volume_id)


class _Body(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    scope: str
    epoch: int
    rights: str
    expires: float
    # The ID of the signing key.
    kid: str


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Body).decode


@dataclass(frozen=True, slots=True)
class TokenClaims:
    """What a verified token grants: access to the object with ID `number` of its `kind`.

    The kind "cluster", with number 0, grants access to everything.

    Attributes:
        epoch: The highest fencing epoch with which the holder may write. A snapshot's token has the number of the
            snapshot here instead, and a mount's token has its session ID.
        rights: "r" for reading, or "rw" for reading and writing.
        expires: The Unix time at which the token expires.
    """

    kind: str
    number: int
    epoch: int
    rights: str
    expires: float

    @property
    def cluster(self) -> bool:
        return self.kind == CLUSTER_SCOPE

    def check(self, kind: str, number: int, *, write: bool, epoch: int = 0) -> None:
        """Raise PermissionDenied unless the token covers the object and, if `write`, allows writing at `epoch`."""
        if self.kind == CLUSTER_SCOPE:
            return
        if number != self.number or kind != self.kind:
            raise PermissionDenied(
                f"the token is for {self.kind} {self.number}, but the request is for {kind} {number}",
                todo=f"Open the {kind} at the MDS and use the token it returns",
            )
        if write and self.rights != "rw":
            raise PermissionDenied("the token allows only reading", todo=f"Open the {kind} for writing")
        # A client must not get around fencing by claiming a newer epoch than the MDS gave it. Rejecting an outdated
        # epoch is left to the fencing itself.
        if write and epoch > self.epoch:
            raise PermissionDenied(
                f"the token is for epoch {self.epoch}, but the request has epoch {epoch}",
                todo="Use the token returned with this epoch",
            )

    def check_snapshot(self, volume: int, snapshot: int) -> None:
        """Raise PermissionDenied unless the token allows reading this snapshot of the volume."""
        self.check(SNAPSHOT, volume, write=False)
        if not self.cluster and snapshot != self.epoch:
            raise PermissionDenied(
                f"the token is for snapshot {self.epoch}, but the request is for snapshot {snapshot}",
                todo="Open the snapshot at the MDS and use the token it returns",
            )


class Keyring:
    """The signing keys by ID. A keyring created with `load` reloads its file when it changes."""

    def __init__(self, active: str, keys: dict[str, bytes], clock: Clock | None = None) -> None:
        self._check(active, keys, "keyring")
        self.active = active
        self.keys = dict(keys)
        self.version = 0
        """Increases whenever the file is reloaded or saved."""
        self._clock = clock or SystemClock()
        self._path: Path | None = None
        self._stamp: tuple[int, int, int] = (0, 0, 0)
        self._next_check_at = 0.0

    @classmethod
    def generate(cls) -> Keyring:
        return cls("k1", {"k1": secrets.token_bytes(_KEY_SIZE)})

    @classmethod
    def load(cls, path: Path, clock: Clock | None = None) -> Keyring:
        """Read a keyring file. Raises ConfigError, naming the file and the problem."""
        stamp = _stamp(path)
        active, keys = _read(path)
        ring = cls(active, keys, clock)
        ring._path = path
        ring._stamp = stamp
        return ring

    def save(self, path: Path) -> None:
        """Atomically write the keyring to a file that only its owner can read."""
        encoded = {kid: base64.b64encode(key).decode() for kid, key in self.keys.items()}
        text = json.dumps({"active": self.active, "keys": encoded}, indent=2) + "\n"
        temporary = path.with_name(f".{path.name}.{os.getpid()}")
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            with os.fdopen(descriptor, "w") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, path)
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        self._path, self._stamp = path, _stamp(path)
        self.version += 1

    def sign(self, scope: str, *, epoch: int, rights: str, expires: float) -> bytes:
        """Return a token for `scope` (see `scope` and CLUSTER_SCOPE) that expires at the Unix time `expires`."""
        self.refresh()
        body = _encode(_Body(scope, epoch, rights, float(expires), self.active))
        return body + hmac.digest(self.keys[self.active], body, sha256)

    def key(self, kid: str) -> bytes | None:
        self.refresh()
        secret = self.keys.get(kid)
        if secret is None:
            # The key may have been added since the last check.
            self.refresh(force=True)
            secret = self.keys.get(kid)
        return secret

    def refresh(self, *, force: bool = False) -> None:
        """Reload the file if it has changed, checking at most once per second unless `force` is set."""
        if self._path is None:
            return
        time = self._clock.monotonic()
        if time < self._next_check_at and not force:
            return
        self._next_check_at = time + _REREAD_INTERVAL
        try:
            stamp = _stamp(self._path)
            if stamp == self._stamp:
                return
            self.active, self.keys = _read(self._path)
            self._stamp = stamp
            self.version += 1
        except ConfigError:
            # The file is incomplete or missing, so keep using the keys in memory.
            return

    @staticmethod
    def _check(active: str, keys: dict[str, bytes], where: str) -> None:
        if active not in keys:
            raise ConfigError(f"the active key {active!r} is not among the keys", where=where, todo="Name one of them")
        for kid, key in keys.items():
            if len(key) < 16:
                raise ConfigError(f"key {kid!r} is shorter than 16 bytes", where=where, todo="Generate a new keyring")


class TokenVerifier:
    """Verifies the signature and expiry of tokens against a keyring."""

    def __init__(self, keyring: Keyring, clock: Clock | None = None) -> None:
        self.keyring = keyring
        self.clock = clock or SystemClock()

    def verify(self, token: bytes | bytearray | memoryview) -> TokenClaims:
        """Verify a token and return what it grants.

        Raises:
            Unauthenticated: The token is malformed, forged, expired, or valid for too long.
            PermissionDenied: This version does not know its scope or rights.
        """
        token = bytes(token)
        if not token:
            raise Unauthenticated("no capability token presented", todo="Open the volume at the MDS to get one")
        if not _MAC_SIZE < len(token) <= _MAX_TOKEN:
            raise Unauthenticated("malformed capability token", todo="Use the token exactly as the MDS returned it")
        body = token[:-_MAC_SIZE]
        mac = token[-_MAC_SIZE:]
        try:
            fields = _decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Unauthenticated(
                "malformed capability token", todo="Use the token exactly as the MDS returned it"
            ) from error
        key = self.keyring.key(fields.kid)
        if key is None:
            raise Unauthenticated(
                "the token is signed with a key that is not in the keyring",
                todo="Give all daemons of the cluster the same keyring, or ask the MDS for a new token",
            )
        if not hmac.compare_digest(hmac.digest(key, body, sha256), mac):
            raise Unauthenticated("the token's signature is wrong", todo="Ask the MDS of this cluster for a token")
        now = self.clock.wall()
        if not now < fields.expires:
            raise Unauthenticated("the token has expired", todo="Refresh the session at the MDS to get a new one")
        if fields.expires > now + MAX_REMAINING_SECONDS:
            raise Unauthenticated(
                "the token is valid for longer than the maximum lifetime of one day",
                todo="Refresh the session at the MDS to get a new one. If that does not help, correct the clocks",
            )
        return _identity(fields)


def _identity(fields: _Body) -> TokenClaims:
    kind = CLUSTER_SCOPE
    number = 0
    if fields.scope != CLUSTER_SCOPE:
        parsed = _SCOPE.fullmatch(fields.scope)
        if parsed is None or parsed[1] == CLUSTER_SCOPE:
            raise PermissionDenied(
                f"the token's scope {fields.scope!r} is not known to this version", todo="Upgrade this daemon"
            )
        kind = sys.intern(parsed[1])
        number = int(parsed[2])
    if fields.rights not in ("r", "rw"):
        raise PermissionDenied(
            f"the token's rights {fields.rights!r} are not known to this version", todo="Upgrade this daemon"
        )
    return TokenClaims(kind, number, fields.epoch, fields.rights, fields.expires)


def _stamp(path: Path) -> tuple[int, int, int]:
    try:
        stat = path.stat()
    except OSError as error:
        raise ConfigError(
            f"cannot read the keyring: {error.strerror}", where=str(path), todo="Name an existing keyring file"
        ) from error
    return stat.st_mtime_ns, stat.st_ino, stat.st_size


def _read(path: Path) -> tuple[str, dict[str, bytes]]:
    todo = 'Expected JSON {"active": "k1", "keys": {"k1": "<base64>"}}'
    try:
        data: Any = json.loads(path.read_text())
        active = data["active"]
        keys = {str(kid): base64.b64decode(key, validate=True) for kid, key in data["keys"].items()}
    except OSError as error:
        raise ConfigError(f"cannot read the keyring: {error.strerror}", where=str(path), todo=todo) from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigError("the file is not a valid keyring", where=str(path), todo=todo) from error
    Keyring._check(active, keys, str(path))
    return active, keys
