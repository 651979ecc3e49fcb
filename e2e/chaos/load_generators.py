"""Load generators that verify their data: worker threads with a shadow copy, and fio in verify mode."""

import contextlib
import functools
import mmap
import multiprocessing
import os
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from curve_storage.block.attach.nbd_client import NbdClient
from curve_storage.errors import Aborted, CurveError
from curve_storage.system.atomic_file import write_atomic
from curve_storage.units import BLOCK_SIZE
from e2e.chaos.shadow import LARGE_BLOCKS, Shadow, Span
from e2e.chaos.stalls import StallTracker

_MAX_REQUEST_BYTES = LARGE_BLOCKS * BLOCK_SIZE
_CHILD_TIMEOUT = 900.0


class Access(Protocol):
    """Blocking I/O on the target of one worker thread. A write is durable when it returns."""

    def read(self, offset: int, length: int) -> bytes: ...

    def write(self, offset: int, data: bytes) -> None: ...

    def close(self) -> None: ...


class DirectFile:
    """Direct, synchronous I/O on a block device or a preallocated file."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_DIRECT | os.O_DSYNC)
        self._buffer = memoryview(mmap.mmap(-1, _MAX_REQUEST_BYTES))

    def read(self, offset: int, length: int) -> bytes:
        if os.preadv(self._descriptor, [self._buffer[:length]], offset) != length:
            raise OSError(f"short read at {offset}")
        return bytes(self._buffer[:length])

    def write(self, offset: int, data: bytes) -> None:
        self._buffer[: len(data)] = data
        if os.pwritev(self._descriptor, [self._buffer[: len(data)]], offset) != len(data):
            raise OSError(f"short write at {offset}")

    def close(self) -> None:
        os.close(self._descriptor)


class FilePerBlock:
    """A directory with one small file for each written block. A write replaces the files by renaming new ones."""

    def __init__(self, path: Path) -> None:
        self._directory = path

    def read(self, offset: int, length: int) -> bytes:
        files = (self._directory / str(start) for start in range(offset, offset + length, BLOCK_SIZE))
        blocks = [file.read_bytes() if file.exists() else bytes(BLOCK_SIZE) for file in files]
        if any(len(block) != BLOCK_SIZE for block in blocks):
            raise OSError(f"a file near {self._directory / str(offset)} has the wrong size")
        return b"".join(blocks)

    def write(self, offset: int, data: bytes) -> None:
        for start in range(0, len(data), BLOCK_SIZE):
            write_atomic(self._directory / str(offset + start), data[start : start + BLOCK_SIZE])

    def close(self) -> None:
        pass


Opener = Callable[[Path], Access]


class ChildAccess:
    """Access to a path on a Curve mount through a child process, which alone has its files open.

    Every program that this process starts closes the descriptors that it inherits. On a mount without a data process,
    that waits for the volume host, which could therefore never be started again.
    """

    def __init__(self, opener: Opener, path: Path) -> None:
        self._target = (opener, path)
        self._child = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

    def read(self, offset: int, length: int) -> bytes:
        return self._child.submit(_read_file, *self._target, offset, length).result(_CHILD_TIMEOUT)

    def write(self, offset: int, data: bytes) -> None:
        self._child.submit(_write_file, *self._target, offset, data).result(_CHILD_TIMEOUT)

    def close(self) -> None:
        self._child.shutdown()


@functools.cache
def _open_once(opener: Opener, path: Path) -> Access:
    return opener(path)


def _read_file(opener: Opener, path: Path, offset: int, length: int) -> bytes:
    return _open_once(opener, path).read(offset, length)


def _write_file(opener: Opener, path: Path, offset: int, data: bytes) -> None:
    _open_once(opener, path).write(offset, data)


@dataclass
class Problem:
    """A failure that a load observed. `lost` is true for data loss, and false for an I/O error or a timeout."""

    what: str
    at: float
    lost: bool


class Load:
    """Base class of load generators. `name` appears in the report, and `volume` is the path of the target volume."""

    def __init__(self, name: str, volume: str) -> None:
        self.name = name
        self.volume = volume
        self.waits = StallTracker()
        self.problems: list[Problem] = []
        # The number of bytes that have been verified.
        self.verified = 0
        self.stopping = threading.Event()
        self.given_up = threading.Event()
        self.abandoned = False
        self.threads: list[threading.Thread] = []

    def start(self) -> None:
        for thread in self.threads:
            thread.start()

    def stop(self, seconds: float) -> bool:
        """Stop the workers, and return False if one is still blocked in I/O after `seconds`."""
        self.stopping.set()
        deadline = time.monotonic() + seconds
        for thread in self.threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        done = not any(thread.is_alive() for thread in self.threads)
        self.given_up.set()
        return done

    def abandon(self) -> None:
        """Stop the workers without waiting for their I/O, which may never complete."""
        self.abandoned = True
        self.stopping.set()
        self.given_up.set()

    def report_problem(self, what: str, *, lost: bool) -> None:
        self.problems.append(Problem(f"{self.name}: {what}", time.monotonic(), lost))

    def verify(self) -> None:
        """Read back all written data, and add any mismatch to `problems`."""


class ShadowLoad(Load):
    """Random I/O that is checked against a shadow copy. Each worker sleeps `pace` seconds between requests."""

    def __init__(
        self, name: str, volume: str, open_access: Callable[[threading.Event], Access], shadow: Shadow, *, workers: int,
        pace: float,
    ) -> None:  # fmt: skip
        super().__init__(name, volume)
        self.shadow = shadow
        self._open = open_access
        self._pace = pace
        self.threads = [
            threading.Thread(target=self._work, args=(number,), name=f"{name}-{number}", daemon=True)
            for number in range(workers)
        ]

    def _work(self, number: int) -> None:
        try:
            access = self._open(self.given_up)
            with contextlib.closing(access):
                while not self.stopping.is_set():
                    self._request(number, access)
                    self.stopping.wait(self._pace)
        except Aborted as error:
            self.report_problem(f"no answer: {error}", lost=False)
        except CurveError as error:
            self.report_problem(str(error), lost=True)
        except OSError as error:
            self.report_problem(f"I/O error: {error}", lost=False)
        except Exception as error:
            # Otherwise the thread would end unnoticed, and the run would pass without this load.
            self.report_problem(f"the worker failed: {error!r}", lost=False)

    def _request(self, number: int, access: Access) -> None:
        span = self.shadow.take()
        offset, length = span.first * BLOCK_SIZE, span.count * BLOCK_SIZE
        data = b"" if span.version is None else self.shadow.data(span)
        self.waits.begin(number, time.monotonic())
        if span.version is None:
            found = access.read(offset, length)
            self.waits.end(number, time.monotonic())
            self.shadow.check(span, found)
            self.verified += length
        else:
            access.write(offset, data)
            self.waits.end(number, time.monotonic())
            self.shadow.acknowledge(span)

    def verify(self) -> None:
        try:
            with contextlib.closing(self._open(threading.Event())) as access:
                for span in self.shadow.spans():
                    self._compare(span, access.read(span.first * BLOCK_SIZE, span.count * BLOCK_SIZE))
        except OSError as error:
            self.report_problem(f"cannot be compared: {error}", lost=True)

    def _compare(self, span: Span, found: bytes) -> None:
        """Check the blocks one by one, so that each corrupt block is reported separately."""
        for index, block in enumerate(span.blocks):
            piece = found[index * BLOCK_SIZE : (index + 1) * BLOCK_SIZE]
            try:
                self.shadow.check(Span(block, 1, None), piece)
                self.verified += BLOCK_SIZE
            except CurveError as error:
                self.report_problem(str(error), lost=True)


@dataclass
class FioJob:
    """The parameters and progress of a fio load.

    Attributes:
        target: The fio options that select the device or file.
        size: The size of the test area in bytes.
        rate: Writes per second. Reads run at four times this rate.
        rounds: The number of completed write-and-verify passes.
        seed: The random seed of the current pass.
    """

    target: list[str]
    directory: Path
    size: int
    rate: int
    rounds: int = 0
    seed: int = 0


class FioLoad(Load):
    """Repeated fio passes that write an area in random order and verify it, with one more check at the end."""

    def __init__(self, name: str, volume: str, job: FioJob, environment: dict[str, str]) -> None:
        super().__init__(name, volume)
        self.job = job
        self._environment = environment
        self._offset = time.time() - time.monotonic()
        self._process: subprocess.Popen[str] | None = None
        self.threads = [threading.Thread(target=self._work, name=name, daemon=True)]
        job.directory.mkdir(parents=True, exist_ok=True)

    def _command(self, *more: str) -> list[str]:
        job = self.job
        return [
            "fio", "--name=verify", *job.target, "--rw=randwrite", "--bs=4k", "--direct=1", f"--size={job.size}",
            "--iodepth=4", "--verify=crc32c", "--verify_fatal=1", "--randrepeat=1", f"--randseed={job.seed}",
            f"--rate_iops={4 * job.rate},{job.rate}", "--output=fio.out", *more,
        ]  # fmt: skip

    def _work(self) -> None:
        while not self.stopping.is_set() and not self.problems:
            self.job.seed += 1
            log = self.job.directory / f"round{self.job.seed}"
            if not self._run("--do_verify=1", f"--write_lat_log={log}", "--log_unix_epoch=1"):
                return
            self.job.rounds += 1
            self.verified += self.job.size
            self._record_latencies(log)

    def _run(self, *more: str) -> bool:
        process = subprocess.Popen(
            self._command(*more), cwd=self.job.directory, env=self._environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
        )  # fmt: skip
        self._process = process
        output, _ = process.communicate()
        self._process = None
        if process.returncode == 0:
            return True
        if self.abandoned:
            return False
        with contextlib.suppress(OSError):
            output += (self.job.directory / "fio.out").read_text(errors="replace")
        first = next((line for line in output.splitlines() if "verify" in line or "error" in line), output[-300:])
        bad = "verify:" in output or "bad header" in output
        self.report_problem(f"fio ended with {process.returncode}: {first.strip()[:300]}", lost=bad)
        return False

    def _record_latencies(self, log: Path) -> None:
        """Record latencies from fio's logs, whose lines start with the completion time (epoch ms) and latency (ns)."""
        for path in log.parent.glob(f"{log.name}_lat*.log"):
            with path.open() as lines:
                for line in lines:
                    fields = line.split(",")
                    end = int(fields[0]) / 1000 - self._offset
                    self.waits.note(end - int(fields[1]) / 1e9, end)
            path.unlink()
        for path in log.parent.glob(f"{log.name}_*.log"):
            path.unlink()

    def abandon(self) -> None:
        super().abandon()
        process = self._process
        if process is not None:
            process.kill()

    def verify(self) -> None:
        if self.problems:
            return
        if self._run("--verify_only"):
            self.verified += self.job.size


def nbd_access(path: Path, export: str) -> Callable[[threading.Event], Access]:
    return lambda stop: NbdClient(path, export, stop)


def direct_access(path: Path) -> Callable[[threading.Event], Access]:
    return lambda _stop: DirectFile(path)


def child_access(opener: Opener, path: Path) -> Callable[[threading.Event], Access]:
    return lambda _stop: ChildAccess(opener, path)
