"""The authentication state of one connection to a data-plane server.

A client presents a signed *token*, and presents a new one before that expires. The connection is *authorized* while its
latest token is accepted. After a rejection or an expiry it is not, until a token is accepted again.
"""

from typing import Final

from curve_storage.clock import Clock
from curve_storage.errors import CurveError, Unauthenticated
from curve_storage.wire.token import TokenClaims, TokenVerifier

_REVERIFY_INTERVAL_SECONDS: Final = 1.0
"""Minimum seconds between attempts to verify a rejected token again."""


class Authentication:
    """Verifies a connection's tokens. Without a verifier, no token is required, and the connection is authorized.

    Attributes:
        identity: What the last accepted token grants. It is None before that, and if no token is required.
        refused_at: The monotonic time since which the token has been rejected or expired, or 0 if it has not.
        expires: The Unix time at which the accepted token expires, or 0 if there is none.
    """

    def __init__(self, verifier: TokenVerifier | None, clock: Clock) -> None:
        self._verifier = verifier
        self._clock = clock
        self.is_authorized = verifier is None
        self.identity: TokenClaims | None = None
        self.refused_at = 0.0
        self.expires = 0.0
        self._token = b""
        self._refusal: CurveError | None = None
        self._reverify_at = 0.0

    def present(self, token: bytes) -> CurveError | None:
        """Replace the connection's token. Return why the new one is rejected, or None if it is accepted."""
        if self._verifier is None:
            return None
        self._token = token
        try:
            self._accept(self._verifier.verify(token))
        except CurveError as error:
            self._revoke(error)
            return error
        return None

    def try_reverify(self) -> bool:
        """Verify a rejected token again, and return whether it is valid now.

        It may have been rejected because this server's clock was wrong or its keyring lacked the key. The peer cannot
        know that, and would send a new token only at its next renewal.
        """
        now = self._clock.monotonic()
        if self._verifier is None or not self._token or now < self._reverify_at:
            return False
        self._reverify_at = now + _REVERIFY_INTERVAL_SECONDS
        try:
            self._accept(self._verifier.verify(self._token))
        except CurveError:
            return False
        return True

    def revoke_if_expired(self) -> None:
        if self.expires and self._clock.wall() >= self.expires:
            self._revoke(Unauthenticated("the token has expired", todo="Refresh the session for a new one"))

    def revoke_if_invalid(self) -> CurveError | None:
        """Verify an accepted token again. Return why it is rejected now, or None if it is still valid."""
        if self._verifier is not None:
            try:
                self._verifier.verify(self._token)
            except CurveError as error:
                self._revoke(error)
                return error
        return None

    def refusal(self) -> CurveError:
        """Return the error with which to refuse requests while the connection is not authorized."""
        return self._refusal or Unauthenticated(
            "no capability token presented on this connection", todo="Send HELLO with a token first"
        )

    def _accept(self, identity: TokenClaims) -> None:
        self.identity = identity
        self.is_authorized = True
        self.refused_at = 0.0
        self.expires = identity.expires

    def _revoke(self, error: CurveError) -> None:
        # `identity` stays, because a request that has been admitted may still be arriving. Without an identity, its
        # handler would assume that this server requires no tokens.
        self.refused_at = self.refused_at or self._clock.monotonic()
        self.is_authorized = False
        self.expires = 0.0
        self._refusal = error
