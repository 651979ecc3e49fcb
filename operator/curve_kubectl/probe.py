"""The measurements that `preflight` and `bench` take inside a pod.

The plugin sends this file's source to the pod, whose image may have another version. It must therefore import only the
standard library. The arguments are the name of a function and its keyword arguments as JSON.
"""

import itertools
import json
import mmap
import os
import random
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

MARKER_VOLUME = "curve-preflight"
"""The name of the pod's tmpfs volume. Its mount on the host reveals the kubelet's directory and its propagation."""

_Request = Callable[[mmap.mmap, int], None]
"""Makes one request with a buffer and an offset."""

_MIB = 1 << 20
JOBS = (
    # The name, whether it writes, the bytes per request and the requests in flight.
    ("4 KiB synced random write", True, 4096, 1),
    ("4 KiB synced random write", True, 4096, 16),
    ("4 KiB random read", False, 4096, 1),
    ("4 KiB random read", False, 4096, 16),
    ("1 MiB synced sequential write", True, _MIB, 4),
    ("1 MiB sequential read", False, _MIB, 4),
)
_MAX_FILES = 5000
"""The number of small files after which their job ends early, so that fast storage does not run out of inodes."""


def find_kubelet_directory(mountinfo: str) -> tuple[str, bool]:
    """Return the kubelet's directory, or "" if it is unknown, and whether mounts below it propagate."""
    for line in mountinfo.splitlines():
        # `fields[4]` is the mount point, and the propagation flags begin at `fields[6]`. The kubelet mounts the volume
        # at DIRECTORY/pods/UID/volumes/kubernetes.io~empty-dir/NAME.
        fields = line.partition(" - ")[0].split()
        if fields[4].endswith(f"/kubernetes.io~empty-dir/{MARKER_VOLUME}"):
            return fields[4].rpartition("/pods/")[0], any(field.startswith("shared:") for field in fields[6:])
    return "", False


def inspect_node(directory: str) -> dict[str, Any]:
    """Return this node's kernel version, FUSE and loop support, kubelet directory, free space and sync latency.

    The keys are the fields of `preflight.NodeFacts`. The pod must be privileged and share the host's process IDs.
    """
    kubelet_directory, is_shared = find_kubelet_directory(Path("/proc/1/mountinfo").read_text())
    # Process 1 is the host's, so all paths from here on are those of the node.
    os.chroot("/proc/1/root")
    enforce = Path("/sys/fs/selinux/enforce")
    # The directory may not exist yet. Measure the file system on which it would be created.
    existing = next(path for path in (Path(directory), *Path(directory).parents) if path.exists())
    usage = os.statvfs(existing)
    facts = {
        "real_directory": os.path.realpath(directory),
        "kernel": os.uname().release,
        "fuse_error": _try_to_open("/dev/fuse"),
        "loop_error": _try_to_open("/dev/loop-control"),
        "kubelet_directory": kubelet_directory,
        "is_shared": is_shared,
        "is_selinux_enforcing": enforce.exists() and enforce.read_bytes().startswith(b"1"),
        "free_bytes": usage.f_bavail * usage.f_frsize,
        "total_bytes": usage.f_blocks * usage.f_frsize,
    }
    try:
        with tempfile.TemporaryFile(dir=existing) as file:
            writes = _measure(partial(_write, file.fileno()), _MIB, 0.5, 4096, 1)
            return {**facts, "sync_seconds": writes["median_seconds"]}
    except OSError as error:
        return {**facts, "write_error": f"cannot write to {existing}: {error.strerror}"}


def _try_to_open(device: str) -> str:
    try:
        # Opening the device also loads its kernel module, as it would for Curve.
        os.close(os.open(device, os.O_RDWR))
    except OSError as error:
        return f"cannot open {device}: {error.strerror}"
    return ""


def benchmark(directory: str, mebibytes: int, seconds: float) -> dict[str, Any]:
    """Run each job for `seconds` in `directory`, and return the fields of `bench.Measurement`."""
    try:
        with tempfile.TemporaryDirectory(dir=directory) as scratch:
            jobs = [*_measure_large_file(scratch, mebibytes, seconds), _measure_small_files(scratch, seconds)]
    except OSError as error:
        sys.exit(f"cannot measure the volume with direct I/O: {error.strerror}")
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {"cpu_model": model[1] if model else "", "jobs": jobs}


def _measure_large_file(directory: str, mebibytes: int, seconds: float) -> list[dict[str, Any]]:
    size = mebibytes * _MIB
    with open(f"{directory}/large", "xb+", 0, opener=lambda path, flags: os.open(path, flags | os.O_DIRECT)) as file:
        # Reads of a hole would not reach a disk, and equal blocks could be deduplicated.
        for index in range(mebibytes):
            os.pwritev(file.fileno(), [_aligned_buffer(_MIB)], index * _MIB)
        os.fsync(file.fileno())
        return [
            _run_job(name, partial(_write if writes else _read, file.fileno()), size, seconds, block, depth)
            for name, writes, block, depth in JOBS
        ]


def _measure_small_files(directory: str, seconds: float) -> dict[str, Any]:
    names = itertools.count()

    def create(buffer: mmap.mmap, _offset: int) -> None:
        with open(f"{directory}/{next(names)}", "xb", 0) as file:
            file.write(buffer)
            os.fsync(file.fileno())

    return _run_job("4 KiB synced file creation", create, _MIB, seconds, 4096, 1, limit=_MAX_FILES)


def _run_job(
    name: str, request: _Request, size: int, seconds: float, block: int, depth: int, limit: int = sys.maxsize
) -> dict[str, Any]:
    """Return the fields of `bench.Job`."""
    # Python's threads share one core, and the pod may have a CPU limit. Reading /dev/zero shows what that allows.
    with open("/dev/zero", "rb", 0) as zero:
        unloaded = _measure(partial(_read, zero.fileno()), size, min(seconds, 0.5), block, depth)
    result = _measure(request, size, seconds, block, depth, limit)
    return {"job": name, "depth": depth, "max_iops": unloaded["iops"], **result}


def _read(descriptor: int, buffer: mmap.mmap, offset: int) -> None:
    os.preadv(descriptor, [buffer], offset)


def _write(descriptor: int, buffer: mmap.mmap, offset: int) -> None:
    os.pwritev(descriptor, [buffer], offset)
    os.fdatasync(descriptor)


def _aligned_buffer(size: int) -> mmap.mmap:
    buffer = mmap.mmap(-1, size)
    buffer.write(os.urandom(size))
    return buffer


def _measure(
    request: _Request, size: int, seconds: float, block: int, depth: int, limit: int = sys.maxsize
) -> dict[str, float]:
    """Time `depth` threads that each make up to `limit` requests of `block` bytes: in order for 1 MiB, or at random."""
    blocks = size // block
    sequence = itertools.count()

    def work(buffer: mmap.mmap) -> list[float]:
        latencies: list[float] = []
        while len(latencies) < limit and ((before := time.monotonic()) < start + seconds or not latencies):
            request(buffer, block * (next(sequence) % blocks if block == _MIB else random.randrange(blocks)))
            latencies.append(time.monotonic() - before)
        return latencies

    buffers = [_aligned_buffer(block) for _ in range(depth)]
    start = time.monotonic()
    with ThreadPoolExecutor(depth) as pool:
        latencies = list(itertools.chain.from_iterable(pool.map(work, buffers)))
    iops = len(latencies) / (time.monotonic() - start)
    latencies.sort()
    return {
        "iops": iops,
        "bytes_per_second": iops * block,
        "median_seconds": statistics.median(latencies),
        "p99_seconds": latencies[len(latencies) * 99 // 100],
    }


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](**json.loads(sys.argv[2]))))
