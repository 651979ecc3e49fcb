"""The measurements that `preflight` and `bench` take inside a pod.

The plugin sends this file's source to the pod, whose image may have another version. It must therefore import only the
standard library. The arguments are the name of a function and its keyword arguments as JSON.
"""

from __future__ import annotations

import itertools
import json
import mmap
import os
import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

MARKER_VOLUME = "curve-preflight"
"""The name of the pod's tmpfs volume. Its mount on the host reveals the kubelet's directory and its propagation."""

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
            return {**facts, "sync_seconds": _measure(file.fileno(), _MIB, 0.5, True, 4096, 1)["median_seconds"]}
    except OSError as error:
        return {**facts, "write_error": f"cannot write to {existing}: {error.strerror}"}


def _try_to_open(device: str) -> str:
    try:
        # Opening the device also loads its kernel module, as it would for Curve.
        os.close(os.open(device, os.O_RDWR))
    except OSError as error:
        return f"cannot open {device}: {error.strerror}"
    return ""


def benchmark(directory: str, mebibytes: int, seconds: float) -> list[dict[str, Any]]:
    """Run each read and write benchmark for `seconds` on a new file with direct I/O, and return the results."""
    descriptor = os.open(f"{directory}/bench", os.O_CREAT | os.O_RDWR | os.O_DIRECT)
    try:
        # Reads of a hole would not reach a disk.
        buffer = _aligned_buffer(_MIB)
        for _ in range(mebibytes):
            os.write(descriptor, buffer)
        os.fsync(descriptor)
        return [
            {"job": name, "depth": depth, **_measure(descriptor, mebibytes * _MIB, seconds, writes, block, depth)}
            for name, writes, block, depth in JOBS
        ]
    finally:
        os.close(descriptor)
        os.unlink(f"{directory}/bench")


def _aligned_buffer(size: int) -> mmap.mmap:
    buffer = mmap.mmap(-1, size)
    buffer.write(os.urandom(size))
    return buffer


def _measure(descriptor: int, size: int, seconds: float, writes: bool, block: int, depth: int) -> dict[str, float]:
    """Time `depth` threads that read or write `block` bytes at a time: in order for 1 MiB, otherwise at random."""
    blocks = size // block
    sequence = itertools.count()

    def work(buffer: mmap.mmap) -> list[float]:
        latencies: list[float] = []
        while (before := time.monotonic()) < start + seconds or not latencies:
            offset = block * (next(sequence) % blocks if block == _MIB else random.randrange(blocks))
            if writes:
                os.pwritev(descriptor, [buffer], offset)
                os.fdatasync(descriptor)
            else:
                os.preadv(descriptor, [buffer], offset)
            latencies.append(time.monotonic() - before)
        return latencies

    buffers = [_aligned_buffer(block) for _ in range(depth)]
    start = time.monotonic()
    with ThreadPoolExecutor(depth) as pool:
        latencies = sorted(itertools.chain.from_iterable(pool.map(work, buffers)))
    iops = len(latencies) / (time.monotonic() - start)
    return {
        "iops": iops,
        "bytes_per_second": iops * block,
        "median_seconds": statistics.median(latencies),
        "p99_seconds": latencies[len(latencies) * 99 // 100],
    }


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](**json.loads(sys.argv[2]))))
