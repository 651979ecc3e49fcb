"""Tests for the memory that the volume host uses and reports."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from curve_storage.units import MiB
from curve_storage.volumehost.metrics import anonymous_memory
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare


async def test_spare_ends_after_a_minute_without_data_processes(tmp_path: Path) -> None:
    spare = WarmSpare(tmp_path, "curve_storage.volumehost.volume_process")
    spare.start()
    try:
        pid = spare.pid
        assert pid is not None
        for is_needed, now in ((False, 0), (False, 59), (True, 61), (True, 500), (False, 501), (False, 560)):
            spare.note_demand(is_needed, now)
            assert spare.pid == pid
        spare.note_demand(False, 561)
        assert spare.pid is None and anonymous_memory(pid) == 0
    finally:
        spare.close()


def test_memory_of_a_process_grows_with_its_allocations() -> None:
    # A new process is measured, because this one may reuse or release memory of earlier tests at any time.
    script = f"print(); input(); held = b'x' * {64 * MiB}; print(); input()"
    with subprocess.Popen([sys.executable, "-uc", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdin is not None and child.stdout is not None
        sizes = []
        for _ in range(2):
            child.stdout.readline()
            sizes.append(anonymous_memory(child.pid))
            os.write(child.stdin.fileno(), b"\n")
    assert sizes[1] - sizes[0] == pytest.approx(64 * MiB, rel=0.1)


@pytest.mark.medium
@pytest.mark.parametrize("program", ["volume_process", "filesystem_process", "main"])
def test_programs_on_every_node_do_not_load_the_console_library(program: str) -> None:
    module = f"curve_storage.volumehost.{program}"
    script = f"import sys, {module}; print(*sys.modules); import rich"
    assert "rich" not in subprocess.check_output([sys.executable, "-c", script], text=True).split()
