"""Report which certificates and token keys a process uses, without revealing any secret.

The operator replaces a cluster's credentials in steps, and polls PATH on each pod to learn whether the previous step
has taken effect there. It follows a change of the TLS mode in the same way.

This module does not know what the process has loaded. It reads the files, and assumes that their content is in effect
once it has been unchanged for SETTLE_SECONDS. The first report after a change therefore leaves the file out.
"""

import hashlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from curve_storage.errors import ConfigError
from curve_storage.startup.config import TlsFiles
from curve_storage.startup.tls_mode import read_mode

PATH = "/credentials"
SETTLE_SECONDS = 4.0
"""The time within which a process loads a changed file, and closes the connections that the file no longer allows."""


class CredentialReport(msgspec.Struct):
    """The reply to a request for PATH.

    Attributes:
        digests: The `digest` of each trust bundle, certificate and token keyring that is in effect.
        certificates: The certificates among them, in PEM format.
        tls_mode: The TLS mode that is in effect, or "" if it has only just changed.
        cleartext_connections: The number of unencrypted connections that the process has open as a server.
    """

    digests: list[str] = []
    certificates: list[str] = []
    tls_mode: str = ""
    cleartext_connections: int = 0


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class CredentialFiles:
    """The files with the credentials of a process.

    Args:
        identities: Returns the TLS files of the process, with None for those that it does not have. Those for data
            connections come first. It raises ConfigError while the process has no configuration.
        keyring: The file with the token keys.
        count_cleartext: Returns the number of unencrypted connections, if the process is a data-plane server.
    """

    def __init__(
        self,
        identities: Callable[[], Sequence[TlsFiles | None]],
        *,
        keyring: Path | None = None,
        count_cleartext: Callable[[], int] = lambda: 0,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._identities = identities
        self._keyrings = [] if keyring is None else [keyring]
        self._count_cleartext = count_cleartext
        self._monotonic = monotonic
        self._first_seen: dict[str, float] = {}
        """When a report first found each of the current contents, by its digest, and the current mode."""

    def report(self) -> CredentialReport:
        """Return the files that an earlier call has found with the same content, at least SETTLE_SECONDS ago."""
        now = self._monotonic()
        report = CredentialReport(cleartext_connections=self._count_cleartext())
        try:
            identities = [each for each in self._identities() if each is not None]
        except ConfigError:
            return report
        certificates = [each.cert for each in identities]
        first_seen = {}
        for path in (*certificates, *(each.ca for each in identities), *self._keyrings):
            try:
                content = path.read_bytes()
            except OSError:
                continue
            found = digest(content)
            first_seen[found] = self._first_seen.get(found, now)
            if now - first_seen[found] < SETTLE_SECONDS:
                continue
            report.digests.append(found)
            if path in certificates:
                report.certificates.append(_first_certificate(content))
        if identities:
            mode = read_mode(identities[0]).value
            first_seen[mode] = self._first_seen.get(mode, now)
            if now - first_seen[mode] >= SETTLE_SECONDS:
                report.tls_mode = mode
        self._first_seen = first_seen
        return report


def _first_certificate(content: bytes) -> str:
    """Return only the first certificate of a PEM file, because the file may also contain the private key."""
    begin = "-----BEGIN CERTIFICATE-----"
    end = "-----END CERTIFICATE-----"
    body, found, _ = content.decode(errors="replace").partition(begin)[2].partition(end)
    return f"{begin}{body}{end}\n" if found else ""
