"""Install another storage system's Debian packages without starting its daemons."""

from collections.abc import Collection
from pathlib import Path

from testkit.testcluster import packages
from testkit.testcluster.progress import Progress

_POLICY = Path("/usr/sbin/policy-rc.d")
_POLICY_TEXT = "#!/bin/sh\n# made by bench.peers: no daemon is to be started by installing it\nexit 101\n"


def install(wanted: Collection[str]) -> None:
    if not packages.missing(wanted):
        return
    if _POLICY.exists() and _POLICY.read_text() == _POLICY_TEXT:
        # This policy file was left by a killed run.
        _POLICY.unlink()
    made = not _POLICY.exists()
    if made:
        _POLICY.write_text(_POLICY_TEXT)
        _POLICY.chmod(0o755)
    try:
        packages.ensure(Progress(), wanted)
    finally:
        if made:
            _POLICY.unlink(missing_ok=True)
