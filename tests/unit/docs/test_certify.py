"""The example script certify.sh creates a valid certificate for each role."""

import subprocess
from pathlib import Path

from cryptography import x509

from curve_storage.rpc.caller_identity import ADMINISTRATOR, SERVER, Caller, CallerRole, identify
from testkit.docs.documents import ROOT


def test_each_certificate_has_its_role_and_only_servers_may_serve(tmp_path: Path) -> None:
    roles = {
        "mds": ADMINISTRATOR,
        "server": SERVER,
        "administrator": ADMINISTRATOR,
        "node a": Caller(CallerRole.NODE, "a"),
    }
    for arguments, caller in roles.items():
        subprocess.run([ROOT / "examples/systemd/certify.sh", *arguments.split()], cwd=tmp_path, check=True)
        file = tmp_path / f"{arguments.replace(' ', '-')}.crt"
        extensions = x509.load_pem_x509_certificate(file.read_bytes()).extensions
        names = [each.value for each in extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
        assert identify(names, require_role=True) == caller
        assert not extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        for purpose, good in (("sslclient", True), ("sslserver", arguments in ("mds", "server"))):
            command = ["openssl", "verify", "-x509_strict", "-CAfile", "ca.crt", "-purpose", purpose, str(file)]
            assert (subprocess.run(command, cwd=tmp_path, check=False).returncode == 0) == good
