"""Store a node's own TLS certificate, which the CSI node plugin obtains and renews.

`<directory>/current` is a symbolic link to a directory that contains `tls.crt` and `tls.key`, so both files change
atomically. Until the node has its own certificate, the link points to the shared one from the client configuration, so
that volumes never wait for a certificate to be issued.
"""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.errors import ConfigError
from curve_storage.startup.config import TlsFiles

DIRECTORY_VARIABLE: Final = "CURVE_NODE_CERTIFICATE_DIR"
_CURRENT: Final = "current"
_OWN_PREFIX: Final = "own-"


def tls_files_with_fallback(shared: TlsFiles, directory: Path) -> TlsFiles:
    """Return TLS paths that lead to the node's own certificate, or to `shared` until one is stored.

    The files of `shared` must be `tls.crt` and `tls.key` in one directory, but need not exist yet.

    Raises:
        ConfigError: The directory or the link cannot be created.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):
            (directory / _CURRENT).symlink_to(shared.cert.parent)
    except OSError as error:
        raise ConfigError(
            f"cannot create the directory for this node's certificate: {error.strerror}",
            where=str(directory),
            todo=f"Correct {DIRECTORY_VARIABLE}",
        ) from error
    return TlsFiles(ca=shared.ca, cert=directory / _CURRENT / "tls.crt", key=directory / _CURRENT / "tls.key")


def read(directory: Path) -> tuple[bytes, bytes]:
    """Return the node's own certificate and key as PEM, or two empty byte strings if it has none."""
    with suppress(FileNotFoundError):
        own = directory / os.readlink(directory / _CURRENT)
        if own.name.startswith(_OWN_PREFIX):
            return (own / "tls.crt").read_bytes(), (own / "tls.key").read_bytes()
    return b"", b""


def store(directory: Path, cert: bytes, key: bytes) -> None:
    """Replace the node's certificate and key atomically and durably. Concurrent calls are not safe.

    Raises:
        OSError: The files cannot be written.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    own = Path(tempfile.mkdtemp(prefix=_OWN_PREFIX, dir=directory))
    try:
        for name, content in (("tls.crt", cert), ("tls.key", key)):
            (own / name).touch(mode=0o600)
            (own / name).write_bytes(content)
            _sync(own / name)
        # A link cannot be overwritten, so create the new one elsewhere and rename it over the old one.
        (own / _CURRENT).symlink_to(own.name)
        _sync(own)
        os.replace(own / _CURRENT, directory / _CURRENT)
    except OSError:
        shutil.rmtree(own, ignore_errors=True)
        raise
    _sync(directory)
    for old in directory.glob(f"{_OWN_PREFIX}*"):
        if old != own:
            shutil.rmtree(old)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
