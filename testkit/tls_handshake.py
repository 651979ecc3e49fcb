"""What a hostile client and a gRPC server need to begin a TLS handshake."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from curve_operator.pki import authority
from curve_storage.startup.config import TlsFiles
from curve_storage.wire.tls import SERVER_NAME


def write_certificate(directory: Path) -> TlsFiles:
    issuer = authority.new_authority("bench", datetime.now(UTC))
    pair = authority.issue(issuer, "bench", [SERVER_NAME], datetime.now(UTC))
    for name, data in (("ca", issuer.bundle()), ("cert", pair.cert), ("key", pair.key)):
        (directory / name).write_bytes(data)
    return TlsFiles(ca=directory / "ca", cert=directory / "cert", key=directory / "key")


def client_hello() -> bytes:
    """Return the first message of a TLS handshake, which makes a server compute a key and a signature."""
    context = ssl.create_default_context()
    sent = ssl.MemoryBIO()
    context.set_alpn_protocols(["h2"])
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=SERVER_NAME).do_handshake()
    return sent.read()
