"""Test that writeback to a userspace block device does not deadlock under memory pressure.

When memory is short, the kernel writes dirty pages to the device and waits for the process that serves it. These tests
fill a small memory cgroup with dirty pages, which must drain.
"""

import contextlib
import hashlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_storage.proto import volumehost_pb2 as pb

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(240)]
MiB = 1 << 20
LIMIT = 48 * MiB
TIGHT = 1 * MiB
SIZE = 160 * MiB
CAP_SYS_RESOURCE = 24


@pytest.fixture
def make_group() -> Iterator[Callable[[int], Path]]:
    """Return a factory for memory cgroups (v1 or v2) with a limit in bytes."""
    base = Path("/sys/fs/cgroup")
    if (base / "memory" / "memory.limit_in_bytes").exists():
        base = base / "memory"
        limit_name = "memory.limit_in_bytes"
    elif (control := base / "cgroup.subtree_control").exists() and "memory" in control.read_text().split():
        limit_name = "memory.max"
    else:
        pytest.skip("no memory cgroup can be made here")
    groups: list[Path] = []

    def make(limit: int) -> Path:
        group = base / f"curve-test-{os.getpid()}-{len(groups)}"
        group.mkdir()
        groups.append(group)
        (group / limit_name).write_text(str(limit))
        return group

    yield make
    for group in groups:
        # Move the remaining processes to the parent cgroup.
        for pid in (group / "cgroup.procs").read_text().split():
            with contextlib.suppress(OSError):
                (group.parent / "cgroup.procs").write_text(pid)
        deadline = time.monotonic() + 30
        while group.exists() and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                group.rmdir()
            time.sleep(0.1)


def status_field(pid: int, field: str) -> str:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(line for line in lines if line.startswith(field)).split()[1]


def test_missing_capabilities_are_reported_in_log_and_status(make_node: Callable[..., Any]) -> None:
    node = make_node()
    node.create(1, 64 * MiB)
    attachment = node.attach(1)
    allowed = bool(int(status_field(attachment.pid, "CapEff"), 16) >> CAP_SYS_RESOURCE & 1)
    protected = int(Path(f"/proc/{attachment.pid}/oom_score_adj").read_text()) == -1000
    said = [line for line in attachment.warnings if "I/O flusher" in line or "OOM killer" in line]
    assert len(said) == 2 * (not allowed), attachment.warnings
    assert protected == allowed
    log = (node.root / "volumes" / "1" / "process.log").read_text()
    for sentence in attachment.warnings:
        assert log.count(sentence) == 1, "said once"
        assert sentence.endswith("is missing")
    assert attachment.health == pb.HEALTH_HEALTHY


def attached(make_node: Callable[..., Any], directory: Path) -> tuple[Any, pb.Attachment]:
    """Return a node whose volume 1 is mounted at `folder`, and the attachment."""
    node = make_node()
    node.create(1, 256 * MiB)
    attachment = node.attach(1)
    node.format_and_mount(attachment.device, directory)
    return node, attachment


def write_from(group: Path, node: Any, directory: Path, source: Path) -> None:
    """Write and sync SIZE bytes (ten copies of `source`) from a process in the cgroup. Fail on any error."""
    source.write_bytes(os.urandom(SIZE // 10))
    script = (
        f"echo $$ > {group}/cgroup.procs && exec "
        f"sh -c 'for i in 0 1 2 3 4 5 6 7 8 9; do cat {source}; done > {directory}/big && sync -f {directory}/big'"
    )
    writer = subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    node.background.append(writer)
    started = time.monotonic()
    out, _ = writer.communicate(timeout=150)
    assert writer.returncode == 0, out + (node.root / "volumes" / "1" / "process.log").read_text()[-3000:]
    print(f"{SIZE // MiB} MiB through a group of {LIMIT // MiB} MiB in {time.monotonic() - started:.1f} s")


def compare(node: Any, device: str, directory: Path, source: Path) -> None:
    """Remount to empty the page cache, and assert that the device holds what was written."""
    assert (directory / "big").stat().st_size == SIZE
    node.unmount(directory)
    subprocess.run(["mount", device, str(directory)], check=True)
    node.mounted.append(directory)
    expected = hashlib.sha256(source.read_bytes() * 10).hexdigest()
    assert hashlib.sha256((directory / "big").read_bytes()).hexdigest() == expected
    node.unmount(directory)


def test_dirty_pages_of_small_cgroup_are_written_back(
    make_node: Callable[..., Any], tmp_path: Path, make_group: Callable[[int], Path]
) -> None:
    directory = tmp_path / "fs"
    node, attachment = attached(make_node, directory)
    assert int(status_field(attachment.pid, "VmLck")) * 1024 > 32 * MiB, "the data process has not locked its memory"
    write_from(make_group(LIMIT), node, directory, tmp_path / "source")
    compare(node, attachment.device, directory, tmp_path / "source")
    after = node.healthy(1)
    assert (after.takeovers, after.pid) == (0, attachment.pid), "it was killed on the way"


def test_dirty_pages_are_written_back_when_data_process_is_memory_limited(
    make_node: Callable[..., Any], tmp_path: Path, make_group: Callable[[int], Path]
) -> None:
    """The data process may be OOM-killed repeatedly. Its in-flight requests then pass to its successor."""
    directory = tmp_path / "fs"
    node, attachment = attached(make_node, directory)
    # The limit applies only to new allocations; existing memory stays charged to the previous cgroup.
    tight = make_group(TIGHT)
    (tight / "cgroup.procs").write_text(str(attachment.pid))
    write_from(make_group(LIMIT), node, directory, tmp_path / "source")
    compare(node, attachment.device, directory, tmp_path / "source")
    print(f"takeovers: {node.healthy(1).takeovers}")
