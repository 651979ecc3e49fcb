"""How a data process answers on its control socket, and how messages of other versions are read."""

import asyncio
import errno
import gc
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import FailedPrecondition, Internal, InvalidArgument, NewerVersion, Unimplemented
from curve_storage.fs.mount.mount import LostMountOperations
from curve_storage.fs.mount.summary import DirectorySummary
from curve_storage.fuse import abi
from curve_storage.fuse.handshake import MAX_WRITE, SessionParameters
from curve_storage.fuse.summary import SessionSummary
from curve_storage.system import allocator
from curve_storage.volumehost.ipc import client, messages
from curve_storage.volumehost.ipc.error_details import ErrorDetails
from curve_storage.volumehost.ipc.messages import (
    BaseOperation,
    Go,
    Operation,
    Ping,
    Prepare,
    Report,
    Resize,
    Resume,
    WaitReady,
    WithheldReply,
    WorkerStage,
)
from curve_storage.volumehost.supervisor.process_handle import DataProcess
from curve_storage.volumehost.worker import entry_point, lifecycle
from tests.unit.volumehost.fakes import FakeDataProcess

TIMEOUT = 30.0
FACTS = SessionParameters(minor=40, flags=int(abi.Init.HAS_RESEND), max_write=MAX_WRITE)


class FailingWorker(lifecycle.Worker):
    """A data process that fails every FUSE request with ESTALE. A socket pair stands in for /dev/fuse.

    Attributes:
        may_open: It stays in the stage opening until this is set.
        is_closing: Set when it has decided to exit. It keeps answering control requests until the test ends.
    """

    def __init__(self, control: Path, *, standby: bool) -> None:
        self.kernel, self.device = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self.control = control
        self.may_open = asyncio.Event()
        self.is_closing = asyncio.Event()
        arguments = [f"--control={control}", f"--descriptor={self.device.fileno()}"]
        arguments.append(f"--facts={msgspec.json.encode(FACTS).decode()}")
        if standby:
            arguments.append("--standby")
        super().__init__(entry_point.create_parser("test", "").parse_args(arguments), "the mount", "/mnt")

    async def _open(self) -> None:
        await self.may_open.wait()

    async def _serve(self) -> None:
        self._start_session(LostMountOperations(), on_end=lambda: None)

    async def _close(self) -> None:
        self.is_closing.set()
        await asyncio.Event().wait()

    def _is_mounted(self) -> bool:
        return True

    def step_down(self) -> None:
        """Do what a data process does when a newer writer has fenced it."""
        self._exit_for_successor()

    def end(self) -> None:
        self._exit_for_successor()
        self._control.stop()
        self.kernel.close()
        self.device.close()

    async def call[ReplyT: msgspec.Struct](self, operation: BaseOperation[ReplyT]) -> ReplyT:
        reply, _ = await client.request(self.control, msgspec.to_builtins(operation), timeout=TIMEOUT)
        return messages.decode_reply(operation, reply, where="")

    async def receive_failing_request(self) -> None:
        """Send a FUSE request as the kernel would, and wait until the process has read it and it has failed."""
        self.kernel.send(abi.IN_HEADER.pack(abi.IN_HEADER.size + 2, abi.Opcode.LOOKUP, 2, 1, 0, 0, 0, 0, 0) + b"x\0")
        # The process has read the request by the time it answers a later one on its control socket.
        while (await self.call(Ping())).inflight:
            pass


@pytest.fixture
async def successor(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FailingWorker]:
    """Provide a process that was started for an upgrade, and is still opening."""
    # A data process tunes its interpreter, which here is that of all tests.
    monkeypatch.setattr(lifecycle, "limit_pauses", lambda: None)
    monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
    monkeypatch.setattr(allocator, "release_free_memory_regularly", lambda: None)
    worker = FailingWorker(tmp_path_factory.mktemp("worker") / "control", standby=True)
    running = asyncio.create_task(worker.run())
    await asyncio.sleep(0)
    yield worker
    worker.end()
    running.cancel()
    await asyncio.wait([running])


@pytest.fixture
async def serving(successor: FailingWorker) -> FailingWorker:
    successor.may_open.set()
    await successor.call(WaitReady())
    await successor.call(Go())
    return successor


# ---- Upgrades


async def test_successor_reports_standby_while_it_is_still_opening(successor: FailingWorker) -> None:
    """A new volume host would adopt an opening process, and never tell it to start serving."""
    assert (await successor.call(Ping())).stage is WorkerStage.STANDBY


async def test_process_that_is_not_on_standby_refuses_to_start_serving(serving: FailingWorker) -> None:
    with pytest.raises(FailedPrecondition, match="is serving, not on standby"):
        await serving.call(Go())


async def test_prepared_process_says_so_in_its_report(serving: FailingWorker) -> None:
    await serving.call(Prepare())

    assert (await serving.call(Ping())).prepared


async def test_resumed_process_sends_its_errors_again(serving: FailingWorker) -> None:
    await serving.call(Prepare())

    assert await serving.call(Resume()) == WithheldReply(0)

    await serving.receive_failing_request()
    _, error, _ = abi.OUT_HEADER.unpack(serving.kernel.recv(100))
    assert error == -errno.ESTALE


async def test_process_that_has_withheld_an_error_exits_instead_of_resuming(serving: FailingWorker) -> None:
    await serving.call(Prepare())
    await serving.receive_failing_request()

    assert await serving.call(Resume()) == WithheldReply(1)

    await asyncio.wait_for(serving.is_closing.wait(), TIMEOUT)
    assert (await serving.call(Ping())).prepared


async def test_process_that_has_stepped_down_keeps_withholding_errors(serving: FailingWorker) -> None:
    serving.step_down()

    await serving.call(Resume())

    assert (await serving.call(Ping())).prepared


# ---- Requests from other versions


async def test_unknown_operation_is_refused_by_name(serving: FailingWorker) -> None:
    with pytest.raises(Unimplemented, match="does not support the operation 'freeze'"):
        await client.request(serving.control, {"op": "freeze"}, timeout=TIMEOUT)
    assert (await serving.call(Ping())).stage is WorkerStage.SERVING


async def test_operation_for_another_kind_of_process_is_refused(serving: FailingWorker) -> None:
    with pytest.raises(Unimplemented, match="does not support the operation 'resize'"):
        await serving.call(Resize())


@pytest.mark.parametrize("message", [{}, {"op": 7}, {"op": ["ping"]}])
async def test_request_without_the_name_of_an_operation_is_refused(
    serving: FailingWorker, message: dict[str, Any]
) -> None:
    with pytest.raises(InvalidArgument, match="cannot read a control request"):
        await client.request(serving.control, message, timeout=TIMEOUT)


def test_unknown_fields_of_a_request_are_ignored() -> None:
    assert messages.decode_operation({"version": 1, "op": "ping", "added": True}) == Ping()


def test_every_operation_can_be_decoded() -> None:
    assert set(BaseOperation.__subclasses__()) == set(get_args(Operation))


# ---- Replies from other versions


def read_report(message: dict[str, Any]) -> Report:
    return messages.decode_reply(Ping(), message, where="")


def test_unknown_fields_of_a_report_are_ignored() -> None:
    report = read_report({"pid": 7, "added": 1, "statistics": {"errors": 2, "added": 1}})
    assert report == Report(pid=7, statistics=SessionSummary(errors=2))


def test_report_may_lack_every_field() -> None:
    assert read_report({"ok": True}) == Report()


def test_unknown_stage_does_not_make_a_report_unreadable() -> None:
    assert read_report({"stage": "draining"}).stage is WorkerStage.UNKNOWN


def test_error_with_an_unknown_code_keeps_its_text() -> None:
    error = ErrorDetails(code="added", what="the disk is too warm").to_error()
    assert isinstance(error, Internal)
    assert error.what == "the disk is too warm"


@pytest.fixture
async def fake(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[FakeDataProcess]:
    process = FakeDataProcess(tmp_path_factory.mktemp("fake") / "control", Report(stage=WorkerStage.SERVING))
    yield process
    process.close()


async def test_report_carries_names_that_are_not_utf8(fake: FakeDataProcess) -> None:
    name = os.fsdecode(b"caf\xe9")
    fake.report.directories = {name: DirectorySummary()}
    fake.report.stalled = f"waiting for {name}"

    found = await DataProcess.find(fake.control, SystemClock(), TIMEOUT)

    assert found is not None and found.report == fake.report


async def test_process_with_an_unreadable_report_is_neither_killed_nor_taken_for_absent(fake: FakeDataProcess) -> None:
    fake.report = msgspec.structs.replace(fake.report, oldest="a form from the future")

    with pytest.raises(NewerVersion, match=r"reply to 'ping'.*oldest"):
        await DataProcess.find(fake.control, SystemClock(), TIMEOUT)

    assert fake.is_running and fake.control.exists()


ONLY_THE_MAIN_THREAD_EXITS = """
import ctypes, threading
threading.Thread(target=threading.Event().wait).start()
ctypes.CDLL(None).pthread_exit(None)
"""


async def test_watch_does_not_wait_for_the_last_thread_of_an_exiting_process(tmp_path: Path) -> None:
    """The kernel reports the exit only after the last thread, which may be waiting for the replacement process."""
    with subprocess.Popen([sys.executable, "-S", "-c", ONLY_THE_MAIN_THREAD_EXITS]) as child:
        try:
            process = DataProcess(child.pid, tmp_path / "control", SystemClock())
            await asyncio.wait_for(process.watch(0.01, 10 * TIMEOUT, lambda _: None), TIMEOUT)
        finally:
            child.kill()


async def test_process_with_an_unreadable_report_is_not_taken_for_hung(fake: FakeDataProcess) -> None:
    hang_timeout = 0.1
    process = DataProcess(fake.pid, fake.control, SystemClock())

    def change_the_format(_: Report) -> None:
        fake.report = msgspec.structs.replace(fake.report, oldest="a form from the future")

    watching = asyncio.create_task(process.watch(0.01, hang_timeout, change_the_format))
    await asyncio.wait([watching], timeout=3 * hang_timeout)

    assert not watching.done()
    fake.exit()
    await watching
