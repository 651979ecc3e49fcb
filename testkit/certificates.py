"""A certificate authority for tests that writes CA, server and client certificates as PEM files."""

import datetime
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from curve_storage.startup.config import TlsFiles
from curve_storage.wire.tls import SERVER_NAME

_DAY = datetime.timedelta(days=1)


class Authority:
    """A self-signed CA that is valid for one day."""

    def __init__(self, name: str = "curve test CA") -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        now = datetime.datetime.now(datetime.UTC)
        self.certificate = (
            x509.CertificateBuilder()
            .subject_name(self._subject)
            .issuer_name(self._subject)
            .public_key(self._key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - _DAY)
            .not_valid_after(now + _DAY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )

    def issue(
        self, directory: Path, name: str, trust: Authority | None = None, hosts: Sequence[str] = (SERVER_NAME,)
    ) -> TlsFiles:
        """Atomically write ca.crt, tls.crt and tls.key to `directory`. ca.crt holds `trust`, or else this CA."""
        directory.mkdir(parents=True, exist_ok=True)
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.datetime.now(datetime.UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(self._subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - _DAY)
            .not_valid_after(now + _DAY)
            .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, hosts)), critical=False)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        pem = serialization.Encoding.PEM
        _replace(directory / "ca.crt", (trust or self).certificate.public_bytes(pem))
        _replace(directory / "tls.crt", certificate.public_bytes(pem))
        private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        _replace(directory / "tls.key", private)
        return TlsFiles(ca=directory / "ca.crt", cert=directory / "tls.crt", key=directory / "tls.key")

    def issue_secret(self, directory: Path, name: str, hosts: Sequence[str]) -> dict[str, Any]:
        """Like `issue`, and return a Secret with the files, as cert-manager would create it."""
        self.issue(directory, name, hosts=hosts)
        data = {key: (directory / key).read_text() for key in ("ca.crt", "tls.crt", "tls.key")}
        secret = {"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls"}
        return {**secret, "metadata": {"name": name}, "stringData": data}


def _replace(path: Path, data: bytes) -> None:
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_bytes(data)
    os.replace(temporary, path)
