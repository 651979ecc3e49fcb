"""Tests for the volume host on a CPU-starved node."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from curve_storage.clock import SystemClock
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs.mount_state import MountState
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.ipc.messages import (
    Ping,
    Report,
    WorkerStage,
)
from curve_storage.volumehost.supervisor.process_handle import DataProcess

pytestmark = pytest.mark.medium

TIMEOUT = 0.3
# This program burns the given CPU seconds before its second reply, at the lowest priority if less than one.
ANSWERS = """
import asyncio, os, pathlib, sys, time
from curve_storage.volumehost.ipc.messages import Report
from curve_storage.volumehost.ipc.server import ControlServer, Reply
pings, work = [], float(sys.argv[2])
async def handle(message):
    pings.append(message)
    if len(pings) == 2:
        os.nice(19 if work < 1 else 0)
        end = time.process_time() + work
        while time.process_time() < end: pass
        os.sched_setaffinity(0, range(os.cpu_count()))
    return Reply(Report(pid=os.getpid()))
async def main():
    ControlServer(pathlib.Path(sys.argv[1]), handle).start()
    print(flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


@contextmanager
def on_one_processor(program: str, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program pinned to one CPU and yield once it has printed its first line."""
    with subprocess.Popen([sys.executable, "-c", program, *map(str, arguments)], stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout is not None and child.stdout.readline()
            os.sched_setaffinity(child.pid, [min(os.sched_getaffinity(0))])
            yield child
        finally:
            child.kill()


@pytest.mark.parametrize("by", ["watch", "find"])
@pytest.mark.parametrize(("work", "spared"), [(0.025, True), (1000, False)], ids=["starved", "spinning"])
async def test_cpu_starved_process_is_not_treated_as_hung(tmp_path: Path, by: str, work: float, spared: bool) -> None:
    control = tmp_path / "control"
    clock = SystemClock()
    with on_one_processor(ANSWERS, control, work) as child, on_one_processor("print(flush=True)\nwhile True: pass"):
        process = DataProcess(child.pid, control, clock)
        answers = []

        def observe(report: object) -> None:
            answers.append(report)
            if len(answers) == 2:
                process.kill()

        if by == "watch":
            await process.watch(0.01, TIMEOUT, observe)
            assert (len(answers) >= 2) == spared
        else:
            await process.call(Ping(), timeout=30)
            assert (await DataProcess.find(control, clock, TIMEOUT) is not None) == spared
            await process.wait_or_kill(0)


async def test_warm_spare_starts_only_after_data_processes_are_serving(tmp_path: Path) -> None:
    host = VolumeHost(VolumeHostConfig(root=tmp_path, node="node"), SystemClock())
    mount = host.mounts._add(MountState(1, "shared", "/mnt"))
    spares = (host.mounts.spare, host._context.spare)
    mount.process = DataProcess(os.getpid(), tmp_path / "control", SystemClock())
    try:
        for mount.process.report in (Report(), Report(pid=os.getpid(), stage=WorkerStage.OPENING)):
            for spare in spares:
                spare.start()
                assert spare._child is None
        mount.process.report = Report(pid=os.getpid(), stage=WorkerStage.SERVING)
        async with asyncio.timeout(10):
            while any(spare._child is None for spare in spares):
                await asyncio.sleep(0.05)
    finally:
        for spare in spares:
            spare.close()
