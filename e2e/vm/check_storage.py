"""Check block volumes and the shared file system on the running kernel, with udev and all capabilities.

    e2e/vm/run.sh python -m e2e.vm.check_storage [STEP ...]

The steps load kernel modules and change the machine's LVM and cgroups, so run them only in the virtual machine. They
are not pytest tests, because starting pytest and the `curve` command takes minutes under emulation.
"""

import errno
import fcntl
import json
import mmap
import os
import re
import signal
import sqlite3
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from curve_storage.cli import main as command_line
from curve_storage.playground import Playground, layout

BASE = Path("/data")
PLAYGROUND = BASE / "playground"
MOUNT = BASE / "mount"
ONE = BASE / "one"
OTHER = BASE / "other"
KERNEL = tuple(int(number) for number in re.findall(r"\d+", os.uname().release)[:2])
RESENDS_REQUESTS = KERNEL >= (6, 9)
MKFS = "mkfs.ext4 -q -m 0 -E lazy_itable_init=1,lazy_journal_init=1,nodiscard"
TIMEOUT = 200.0


def sh(command: str) -> str:
    """Run a shell script and return its output. Raise AssertionError if a command fails."""
    done = subprocess.run(["sh", "-ec", command], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


def curve(words: str, *, succeeds: bool = True) -> str:
    """Run the `curve` command in a fork, which has imported it already, and return its output."""
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        os.dup2(writing, 1)
        os.dup2(writing, 2)
        sys.argv = ["curve", *words.split()]
        failed = False
        try:
            command_line.main()
        except BaseException as error:
            failed = not isinstance(error, SystemExit) or bool(error.code)
        sys.stdout.flush()
        os._exit(failed)
    os.close(writing)
    with open(reading) as pipe:
        text = pipe.read().strip()
    assert (os.waitpid(pid, 0)[1] == 0) == succeeds, f"curve {words}: {text}"
    return text


def wait(what: str, done: Callable[[], object], every: float = 0.05) -> None:
    end = time.monotonic() + TIMEOUT
    while not done():
        assert time.monotonic() < end, f"{what}: not within {TIMEOUT:.0f} s"
        time.sleep(every)


def attachment() -> Any:
    return next(each for each in json.loads(curve("volume attachments -o json")) if each["path"] == "/v")


def await_successor(pid: int) -> None:
    wait("a new data process", lambda: attachment()["pid"] not in (0, pid), every=2)


@contextmanager
def stopped(*daemons: str) -> Iterator[None]:
    """Freeze daemons, and enter the block once a writer's request has had time to get stuck on them."""
    pids = [found.pid for name in daemons if (found := Playground(PLAYGROUND).identity(name))]
    assert len(pids) == len(daemons), f"not all of {daemons} are running"
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(0.4)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Writer:
    """Appends and syncs numbered records in a thread, until it is finished or gets an error."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._count = 0
        self._error: OSError | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        self._await_progress()

    def finish(self) -> OSError | None:
        """Write a few more records, stop, and return the error that ended the writes, if any."""
        self._await_progress()
        self._stop.set()
        wait("the end of the last write", lambda: not self._thread.is_alive())
        return self._error

    def check(self, path: Path) -> None:
        """Assert that the file at `path` has all acknowledged records."""
        assert self._count, f"nothing was written: {self._error}"
        assert path.read_bytes().startswith(b"".join(map(self._record, range(self._count)))), f"{path} lost records"

    def _await_progress(self) -> None:
        goal = self._count + 3
        wait("three writes", lambda: self._count >= goal or not self._thread.is_alive())

    def _run(self) -> None:
        try:
            with self._path.open("wb", buffering=0) as file:
                while not self._stop.wait(0.02):
                    file.write(self._record(self._count))
                    os.fsync(file.fileno())
                    self._count += 1
        except OSError as error:
            self._error = error

    @staticmethod
    def _record(number: int) -> bytes:
        return (number + 1).to_bytes(8) * 4096


def attach() -> None:
    """A volume can be attached before `loop` and `fuse` are loaded, and its process is exempt from the OOM killer."""
    MOUNT.mkdir(parents=True)
    curve("volume create /v --size 1Gi")
    device = curve("volume attach /v").splitlines()[-1]
    assert sh(f"cat /proc/{attachment()['pid']}/oom_score_adj") == "-1000"
    assert sh(f"cat /sys/block/{Path(device).name}/loop/dio") == "1"
    sh(f"{MKFS} {device}; mount {device} {MOUNT}; dd if=/dev/urandom of={MOUNT}/file bs=1M count=2 conv=fsync")


def grow() -> None:
    """A mounted ext4 file system can be grown and trimmed."""
    curve("volume extend /v --size 2Gi")
    sh(f"resize2fs {attachment()['device']}; fstrim --length 64M {MOUNT}")
    assert int(sh(f"df --output=size --block-size=1M {MOUNT}").split()[-1]) > 1900


def upgrade() -> None:
    """An upgrade under load causes no error."""
    pid = attachment()["pid"]
    writer = Writer(MOUNT / "upgrade")
    curve("volume upgrade")
    assert writer.finish() is None
    assert attachment()["pid"] != pid


def pressure() -> None:
    """Writeback from a cgroup that is out of memory neither deadlocks nor kills the data process."""
    pid = attachment()["pid"]
    sh(
        "cd /sys/fs/cgroup; echo +memory +io > cgroup.subtree_control; mkdir small; echo 8M > small/memory.max; "
        f"echo $$ > small/cgroup.procs; dd if=/dev/zero of={MOUNT}/big bs=64k count=256 conv=fsync"
    )
    assert attachment()["pid"] == pid


def kill() -> None:
    """A crash while idle causes no error. A crash under load may on an old kernel, but loses no synced data."""
    sh(f"sync -f {MOUNT}; sleep 1")
    os.kill(pid := attachment()["pid"], signal.SIGKILL)
    assert Writer(MOUNT / "idle").finish() is None
    await_successor(pid)
    found = attachment()
    writer = Writer(MOUNT / "load")
    with stopped("chunkserver1"):
        os.kill(found["pid"], signal.SIGKILL)
    error = writer.finish()
    assert error is None or (error.errno in (errno.EIO, errno.EROFS) and not RESENDS_REQUESTS), error
    await_successor(found["pid"])
    # e2fsck exits with 1 if it has corrected something.
    sh(f"umount {MOUNT}; e2fsck -p {found['device']} || test $? = 1; mount {found['device']} {MOUNT}")
    writer.check(MOUNT / "load")
    sh(f"umount {MOUNT}")


def crypt() -> None:
    """dm-crypt works on a volume."""
    table = f"0 65536 crypt aes-xts-plain64 {os.urandom(32).hex()} 0 {attachment()['device']} 0"
    sh(
        f"modprobe dm-crypt; dmsetup create secret --table '{table}'; "
        "dd if=/dev/zero of=/dev/mapper/secret bs=64k count=4 oflag=direct; "
        "dd if=/dev/mapper/secret bs=64k count=4 iflag=direct | cmp -n 262144 - /dev/zero; "
        "dmsetup remove --retry secret"
    )


def lvm() -> None:
    """A volume that the node's LVM has activated cannot be detached until it is deactivated."""
    device = attachment()["device"]
    sh(f"wipefs -qa {device}; vgcreate tenant {device}; lvcreate -Zn -L 8M -n data tenant; udevadm settle")
    curve("volume detach /v", succeeds=False)
    sh("vgchange -an tenant; udevadm settle")
    curve("volume detach /v")


def nbd() -> None:
    """The kernel's NBD client can use a volume."""
    curve("volume create /n --size 1Gi")
    path = curve("volume attach /n --nbd").splitlines()[-1]
    sh(f"modprobe nbd; nbd-client -unix {path} /dev/nbd0 -N '' -b 4096; {MKFS} /dev/nbd0; e2fsck -fn /dev/nbd0")
    sh("nbd-client -d /dev/nbd0")
    curve("volume detach /n")


def files() -> None:
    """Two mounts share data and locks, and SQLite and shared mappings work."""
    curve("playground up --files --timeout 400")
    curve("fs create shared")
    for target in (ONE, OTHER):
        curve(f"fs mount shared {target}")
    (ONE / "note").write_bytes(data := os.urandom(200_000))
    assert (OTHER / "note").read_bytes() == data
    with (ONE / "note").open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert sh(f"flock --nonblock {OTHER}/note true || echo locked") == "locked"
        with mmap.mmap(file.fileno(), 4096) as mapping:
            assert mapping[:] == data[:4096]
    with closing(sqlite3.connect(ONE / "db")) as database:
        database.executescript("pragma journal_mode=wal; create table t (x); insert into t values (1)")
        assert database.execute("select * from t").fetchall() == [(1,)]
    with (ONE / "note").open("a+b") as file:
        try:
            mmap.mmap(file.fileno(), 4096).close()
        except OSError as error:
            # Older kernels cannot map a file that is open for direct I/O, as it is with O_APPEND.
            assert error.errno == errno.ENODEV and KERNEL < (6, 6), error


def visibility() -> None:
    """Check that a second mount sees a rename and a chmod at once, although it has cached the old name and mode."""
    for number in range(3):
        sh(f"mkdir {ONE}/current; echo old > {ONE}/current/model; stat {OTHER}/current/model")
        (ONE / "current/model").chmod(0o600)
        assert (OTHER / "current/model").stat().st_mode & 0o777 == 0o600
        (ONE / "current").rename(ONE / f"previous{number}")
        assert not (OTHER / "current/model").exists()


def files_restart() -> None:
    """A mount survives an upgrade without an error, and a crash without losing synced data."""
    writer = Writer(ONE / "upgrade")
    curve("fs upgrade")
    assert writer.finish() is None
    writer.check(OTHER / "upgrade")
    pid = next(each["pid"] for each in json.loads(curve("fs mounts -o json")) if str(ONE) in each.values())
    writer = Writer(ONE / "load")
    with stopped("metaserver1", "metaserver2", "metaserver3"):
        os.kill(pid, signal.SIGKILL)
    error = writer.finish()
    assert error is None or not RESENDS_REQUESTS, error
    writer.check(OTHER / "load")
    assert Writer(ONE / "later").finish() is None


STEPS = (attach, grow, upgrade, pressure, kill, crypt, lvm, nbd, files, visibility, files_restart)
"""The storage checks, in the order in which they run.

Those from `grow` to `lvm` need `attach` to have run. `visibility` and `files_restart` need `files`.
"""


def run_steps(steps: Sequence[Callable[[], None]]) -> None:
    """Run the steps that the command line names, by default all. Exit with status 1 if any of them failed."""
    by_name = {step.__name__: step for step in steps}
    failed = False
    for step in [by_name[name] for name in sys.argv[1:] or by_name]:
        try:
            step()
            print(f"PASSED {step.__name__}", flush=True)
        except Exception:
            failed = True
            print(f"{traceback.format_exc()}FAILED {step.__name__}", flush=True)
    sys.exit(failed)


def main() -> None:
    print(f"Linux {os.uname().release}", flush=True)
    os.environ["CURVE_PLAYGROUND"] = str(PLAYGROUND)
    # Each process takes long to start under emulation.
    layout.MDS_COUNT = 1
    curve("playground up --chunkservers 1 --disk-size 4Gi --timeout 400")
    run_steps(STEPS)


if __name__ == "__main__":
    main()
