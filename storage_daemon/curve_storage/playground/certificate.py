"""The TLS certificate of a playground, which all its daemons and clients share."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from curve_storage.rpc.caller_identity import ADMINISTRATOR
from curve_storage.startup.config import TlsFiles
from curve_storage.wire.tls import SERVER_NAME

_LIFETIME = timedelta(days=3650)


def issue_certificate(directory: Path) -> TlsFiles:
    """Write a self-signed certificate for servers and administrators to `directory`, and return its files."""
    # Every `curve` command imports the playground, and this import is slow.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "playground")])
    alternative_names = [x509.DNSName(SERVER_NAME), x509.UniformResourceIdentifier(ADMINISTRATOR.uri)]
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + _LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    files = TlsFiles(ca=directory / "ca.crt", cert=directory / "tls.crt", key=directory / "tls.key")
    directory.mkdir(parents=True, exist_ok=True)
    files.ca.write_bytes(certificate.public_bytes(pem))
    files.cert.write_bytes(certificate.public_bytes(pem))
    files.key.touch(mode=0o600)
    files.key.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    return files
