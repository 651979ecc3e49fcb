"""The capability token with which servers authenticate to each other, signed with the cluster's keyring."""

from typing import Final

from curve_storage.clock import Clock
from curve_storage.wire.token import CLUSTER_SCOPE, MAX_LIFETIME_SECONDS, Keyring

_VALIDITY_SECONDS: Final = MAX_LIFETIME_SECONDS
"""Seconds for which a server's token is valid. This is generous, because a peer's clock may differ from the MDS's."""
_RENEW_AFTER_SECONDS: Final = 600.0
"""The age in seconds at which a server signs itself a new token for authenticating to its peers."""
_MAX_SKEW_SECONDS: Final = 60.0
"""Seconds by which the clock may be set back before a new token is signed."""


class ClusterToken:
    """A callable that returns the signed token with which this server authenticates to other servers.

    The token is renewed when it ages or the keyring changes. Until then, the same bytes object is returned.
    """

    def __init__(self, keyring: Keyring, clock: Clock) -> None:
        self._keyring = keyring
        self._clock = clock
        self._token = b""
        self._key = ""
        self._keyring_version = 0
        self._signed_at = 0.0

    def __call__(self) -> bytes:
        now = self._clock.wall()
        self._keyring.refresh()
        # Use the wall clock, as the expiry does, so that a token signed with a wrong clock is replaced as soon as the
        # clock is corrected.
        fresh = self._signed_at - _MAX_SKEW_SECONDS <= now < self._signed_at + _RENEW_AFTER_SECONDS
        # The version also reveals a key that was replaced under the same ID.
        has_same_key = self._keyring.active == self._key and self._keyring.version == self._keyring_version
        if not self._token or not fresh or not has_same_key:
            self._keyring_version = self._keyring.version
            self._key = self._keyring.active
            self._token = self._keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=now + _VALIDITY_SECONDS)
            self._signed_at = now
        return self._token
