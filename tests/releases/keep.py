"""Archive the daemon and operator sources of a release for the mixed-version tests.

Run `python tests/releases/keep.py v0.2.0 0.2.0` once per release and commit the archive, so that CI does not need the
git history.
"""

from __future__ import annotations

import argparse
import io
import lzma
import subprocess
import sys
import tarfile
from pathlib import Path

HERE = Path(__file__).parent
PACKAGES = {"storage_daemon": "curve_storage", "operator": "curve_operator"}


def keep(commit: str, name: str) -> Path:
    """Write NAME.tar.xz reproducibly from a commit, or raise CalledProcessError if git cannot export it."""
    kept = io.BytesIO()
    with tarfile.open(fileobj=kept, mode="w") as archive:
        for source, package in PACKAGES.items():
            command = ["git", "archive", "--format=tar", f"{commit}:{source}", package]
            shown = subprocess.run(command, cwd=HERE.parents[1], check=True, stdout=subprocess.PIPE)
            with tarfile.open(fileobj=io.BytesIO(shown.stdout)) as whole:
                for member in whole:
                    if member.isfile() and member.name.endswith((".py", ".j2")):
                        member.mtime, member.mode = 0, 0o644
                        member.pax_headers = {}
                        archive.addfile(member, whole.extractfile(member))
    path = HERE / f"{name}.tar.xz"
    path.write_bytes(lzma.compress(kept.getvalue(), preset=9 | lzma.PRESET_EXTREME))
    return path


def main() -> None:
    parser = argparse.ArgumentParser(description="Archive a release for the mixed-version tests.")
    parser.add_argument("commit", help="commit or tag of the release")
    parser.add_argument("name", help="its version, such as 0.2.0")
    arguments = parser.parse_args()
    try:
        path = keep(arguments.commit, arguments.name)
    except subprocess.CalledProcessError as error:
        sys.exit(
            f"git does not know {arguments.commit} with {', '.join(PACKAGES.values())} (status {error.returncode})"
        )
    print(f"{path}: {path.stat().st_size // 1024} KiB; commit it")


if __name__ == "__main__":
    main()
