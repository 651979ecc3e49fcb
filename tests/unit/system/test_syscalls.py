"""Curve works on builds of Python that lack newer system calls, such as those of conda-forge."""

import errno
import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from curve_storage.system import syscalls

ROOT = Path(__file__).resolve().parents[3]
# What Debian's Python 3.11 has and conda-forge's 3.11 to 3.13 lack, except for protocols such as Bluetooth.
MISSING = re.compile(
    r"\b(os\.(RWF_\w+|MFD_\w+|P_PIDFD|copy_file_range|memfd_create|pidfd_open)|signal\.pidfd_send_signal"
    r"|fcntl\.F_\w*SEAL\w*|select\.EPOLLEXCLUSIVE|mmap\.MADV_FREE"
    r"|socket\.(IPPROTO_MPTCP|IPV6_DONTFRAG|IPV6_\w*PATHMTU|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT))\b"
)

WITHOUT_FLAGS = """
import os, sys
from pathlib import Path

def without_flags(function):
    def call(descriptor, buffers, offset, flags=0):
        if flags:
            raise NotImplementedError("flags unavailable on this platform")
        return function(descriptor, buffers, offset)
    return call

for name in [name for name in dir(os) if name.startswith("RWF_")]:
    delattr(os, name)
os.preadv, os.pwritev = without_flags(os.preadv), without_flags(os.pwritev)

from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, ChunkFile
from curve_storage.consensus.wal.disk import RealDisk

path = Path(sys.argv[1])
path.touch()
synced = []
os.fdatasync = lambda descriptor: synced.append(os.pread(descriptor, 4, DATA_START))
RealDisk(path.parent).open(path.name).write_synced(DATA_START, [b"da", b"ta"])
assert synced == [b"data"], "the write must be followed by a sync"

chunk, target = ChunkFile.__new__(ChunkFile), bytearray(4)
chunk.fd, chunk.path = os.open(path, os.O_RDONLY), path
assert chunk.read_into(0, target) and target == b"data"
"""


@pytest.fixture
def portable_python(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "pidfd_open"), (os, "memfd_create"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)


def test_only_the_fallback_module_uses_the_missing_names() -> None:
    files = [path for part in ("storage_daemon", "operator", "csi") for path in (ROOT / part).rglob("*.py")]
    assert [path.name for path in files if MISSING.search(path.read_text())] == ["syscalls.py"]


def test_log_is_synced_and_chunks_are_read_without_flags(tmp_path: Path) -> None:
    # The modules look for the flags when they are imported, so this needs a new process.
    done = subprocess.run([sys.executable, "-c", WITHOUT_FLAGS, tmp_path / "file"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(not syscalls.HAS_RW_FLAGS, reason="this build of Python has no flags to compare with")
def test_flags_have_the_values_of_the_kernel() -> None:
    assert (syscalls.RWF_DSYNC, syscalls.RWF_NOWAIT) == (os.RWF_DSYNC, os.RWF_NOWAIT)


def test_read_passes_its_offset_and_flags_to_the_kernel(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w+b") as file:
        offset = 5 << 30
        os.pwrite(file.fileno(), b"data", offset)
        buffer = bytearray(b"........")
        assert syscalls.pread_with_flags(file.fileno(), memoryview(buffer)[2:], offset, syscalls.RWF_DSYNC) == 4
        assert buffer == b"..data.."
        with pytest.raises(OSError) as unknown_flag:
            syscalls.pread_with_flags(file.fileno(), buffer, offset, 1 << 30)
        assert unknown_flag.value.errno == errno.EOPNOTSUPP


@pytest.mark.usefixtures("portable_python")
def test_process_is_signalled_and_watched_through_a_pidfd() -> None:
    with subprocess.Popen(["sleep", "30"]) as child:
        pidfd = syscalls.pidfd_open(child.pid)
        try:
            assert not os.get_inheritable(pidfd) and not select.select([pidfd], [], [], 0)[0]
            syscalls.pidfd_send_signal(pidfd, signal.SIGTERM)
            assert select.select([pidfd], [], [], 20)[0] and child.wait() == -signal.SIGTERM
            with pytest.raises(ProcessLookupError):
                syscalls.pidfd_send_signal(pidfd, signal.SIGTERM)
        finally:
            os.close(pidfd)
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(child.pid)


@pytest.mark.usefixtures("portable_python")
def test_file_is_created_in_memory() -> None:
    with os.fdopen(syscalls.memfd_create("test"), "w+b") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:test")
        assert not os.get_inheritable(file.fileno())
