"""Start the daemons with a raised limit of open files, or explain that the extra `server` is missing.

Curve can be installed without that extra, which is enough for `kubectl curve` and for most `curve` commands.
"""

import importlib
import importlib.metadata
import importlib.util
import os
import re
import resource
import sys
from collections.abc import Callable
from contextlib import suppress

from curve_storage.errors import CurveError

_MAX_OPEN_FILES = 1 << 20
"""Some container runtimes allow a billion, and some programs close or allocate something for each possible file."""


def server_packages() -> list[str]:
    """Return the Python packages that only the daemons need (the extra `server`), or none if Curve is not installed."""
    try:
        requirements = importlib.metadata.requires("curve-storage") or []
    except importlib.metadata.PackageNotFoundError:
        return []
    return [re.split(r"\W", each)[0] for each in requirements if each.endswith('extra == "server"')]


def missing_package_error(package: str) -> CurveError:
    """Build the error that says how to install a missing Python package of the daemons (the extra `server`)."""
    return CurveError(
        f"this command needs Curve's server packages, but {package} is not installed",
        todo="In a checkout of Curve, run `pip install '.[server]'` with the pip of this Python environment",
    )


def check_server_extra() -> None:
    """Raise a CurveError unless all Python packages that the daemons need are installed, without importing them."""
    for package in server_packages():
        if importlib.util.find_spec(package) is None:
            raise missing_package_error(package)


def raise_open_file_limit() -> None:
    """Raise the soft limit of open files as far as is allowed. Child processes inherit it.

    systemd and containerd 2 start programs with a limit of 1,024, but a daemon needs a connection for each client.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if 0 <= soft < wanted:
        # macOS refuses a value above a limit of its own.
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def launcher(module: str) -> Callable[[], None]:
    """Return a console script that checks the installation before it imports `module` and calls its `main`.

    Every daemon starts here, also with `python -m`.
    """

    def launch() -> None:
        raise_open_file_limit()
        try:
            check_server_extra()
        except CurveError as error:
            print(f"{os.path.basename(sys.argv[0])}: {error}", file=sys.stderr)
            sys.exit(os.EX_CONFIG)
        sys.exit(importlib.import_module(module).main())

    return launch


mds = launcher("curve_storage.mds.main")
chunkserver = launcher("curve_storage.block.chunkserver.main")
metaserver = launcher("curve_storage.fs.metaserver.main")
objectserver = launcher("curve_storage.fs.objectserver.main")
fs_worker = launcher("curve_storage.fs.worker.main")
snapshotclone = launcher("curve_storage.snapshotclone.main")
volumehost = launcher("curve_storage.volumehost.main")
keeper = launcher("curve_storage.volumehost.keeper")
volume_process = launcher("curve_storage.volumehost.volume_process")
filesystem_process = launcher("curve_storage.volumehost.filesystem_process")
