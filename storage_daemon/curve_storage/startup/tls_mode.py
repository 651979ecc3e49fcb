"""The TLS mode, which says whether a process lets data connections continue unencrypted after their handshake.

The mode is the content of the file FILE_NAME in the directory of the trust bundle. Like the certificates, it can be
replaced while a process runs. It does not affect gRPC or etcd.
"""

from enum import StrEnum
from pathlib import Path

from curve_storage.startup.config import TlsFiles

FILE_NAME = "tls-mode"


class TlsMode(StrEnum):
    """What TLS protects on a data connection. It is unencrypted only if both ends have AUTHENTICATE_ONLY."""

    ENCRYPT = "Encrypt"
    AUTHENTICATE_ONLY = "AuthenticateOnly"


def read_mode(files: TlsFiles) -> TlsMode:
    """Return the current mode. It is ENCRYPT, the safe one, if the file is missing, unreadable or invalid."""
    try:
        return TlsMode(_path(files).read_text().strip())
    except OSError, ValueError:
        return TlsMode.ENCRYPT


def write_mode(files: TlsFiles, mode: TlsMode) -> None:
    """Atomically set the mode of all processes that use these files. Raises OSError."""
    temporary = _path(files).with_suffix(".next")
    temporary.write_text(f"{mode}\n")
    temporary.replace(_path(files))


def _path(files: TlsFiles) -> Path:
    return files.ca.with_name(FILE_NAME)
