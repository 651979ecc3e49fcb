"""Mount libfuse's C passthrough example on tmpfs, as an upper bound for FUSE performance on this machine.

The example neither persists nor replicates anything, so no file system that handles the same kernel requests can be
much faster.
"""

import os
import resource
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.harness.fs_jobs import run
from bench.peers.installation import install
from testkit.sandbox import die_with_parent

MAX_FILES = 15_000
"""The most files to create, because the example keeps a file descriptor open for each."""
_SOURCE = Path("/usr/share/doc/libfuse3-dev/examples/passthrough_ll.c")
_START = 10.0


def _start() -> None:
    die_with_parent()
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


@contextmanager
def mounted(directory: Path) -> Iterator[Path]:
    """Build the example if necessary, and yield a new mount of it below `directory`."""
    program = directory / "passthrough_ll"
    if not program.exists():
        install({"libfuse3-dev", "gcc"})
        run("gcc", "-O2", "-I/usr/include/fuse3", _SOURCE, "-lfuse3", "-o", program)
    memory, mount = (Path(tempfile.mkdtemp(dir=directory)) for _ in range(2))
    with ExitStack() as stack:
        run("mount", "-t", "tmpfs", "none", memory)
        stack.callback(run, "umount", memory)
        options = f"source={memory},default_permissions,xattr"
        server = subprocess.Popen([program, "-f", "-s", "-o", options, mount], preexec_fn=_start)
        stack.callback(server.wait)
        stack.callback(server.terminate)
        deadline = time.monotonic() + _START
        while not os.path.ismount(mount):
            if server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{program} has mounted nothing, see above")
            time.sleep(0.01)
        yield mount
