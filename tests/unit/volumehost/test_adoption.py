"""Tests for adopting data processes after the volume host exits in the middle of an upgrade."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import DeadlineExceeded, Unavailable
from curve_storage.fuse import abi
from curve_storage.fuse.handshake import negotiate
from curve_storage.volumehost.block.attachment import Attachment
from curve_storage.volumehost.state import Backend, Phase
from curve_storage.volumehost.volume_process import VolumeProcess, parse_arguments


def process(directory: Path, *more: str) -> Any:
    return VolumeProcess(parse_arguments(["--control", str(directory / "c"), "--descriptor=9", "--volume-id=1", *more]))


async def found(served: Any) -> Mock:
    async def ask(operation: str, **_: float) -> Any:
        return (await served._handle({"op": operation}))[0]

    return Mock(report=await ask("ping"), call=ask, wait_or_kill=AsyncMock())


async def adopting(*processes: Mock) -> Any:
    """Adopt `processes`, given newest first, with a freshly started keeper."""
    node = Mock(clock=SystemClock(), keeper=AsyncMock(names=AsyncMock(return_value={})))
    attachment: Any = Attachment(
        node, Mock(path="/a", size=0, fenced=False, phase=Phase.ATTACHED, backend=Backend.LOOP)
    )
    attachment._find_processes = AsyncMock(return_value=processes)
    attachment._supervise = attachment._keeper_blob = Mock()
    await attachment._adopt()
    return attachment


@pytest.mark.parametrize("withheld", [0, 2])
async def test_adopted_process_resumes_replies_or_is_replaced(tmp_path: Path, withheld: int) -> None:
    serving = process(tmp_path)
    serving._mark_serving()
    serving._session = Mock(withheld=withheld)
    await serving._handle({"op": "prepare"})
    new, old = await found(process(tmp_path, "--takeover", "--standby")), await found(serving)
    assert (await adopting(new, old)).process is old and new.kill.called
    assert serving._session.withhold_errors == old.kill.called == serving._finished.is_set() == bool(withheld)


async def test_process_that_stepped_down_keeps_withholding_errors(tmp_path: Path) -> None:
    serving = process(tmp_path)
    serving._session = Mock(withheld=0)
    serving._on_fenced()
    await serving._handle({"op": "resume"})
    assert serving._session.withhold_errors


async def test_process_that_does_not_report_withheld_errors_is_replaced() -> None:
    old = Mock(report={"stage": "serving", "prepared": True}, call=AsyncMock(side_effect=DeadlineExceeded("late")))
    await adopting(old)
    assert old.kill.called


async def test_adopted_process_that_turns_out_to_be_on_standby_is_killed() -> None:
    alone = AsyncMock(report={"stage": "opening"}, kill=Mock())
    attachment = await adopting(alone)
    assert not alone.kill.called
    attachment._on_report({"stage": "standby"})
    assert alone.kill.called


async def test_keeper_restarted_during_failed_upgrade_gets_descriptor_from_host() -> None:
    attachment = await adopting()
    attachment.process = Mock(call=AsyncMock(return_value={"withheld": 1}))
    attachment._spawn = Mock(side_effect=OSError("no successor"))
    keeper = attachment._keeper
    keeper.get.return_value = os.open(os.devnull, os.O_RDONLY), {}
    keeper.names.side_effect = [DeadlineExceeded("not back yet"), {}]
    keeper.store.side_effect = lambda _name, _blob, descriptor: os.fstat(descriptor)
    with pytest.raises(OSError, match="no successor"):
        await attachment.upgrade()
    keeper.store.assert_awaited_once()


async def test_descriptor_is_stored_in_keeper_before_its_last_holder_is_killed() -> None:
    last = AsyncMock(report={"stage": "standby", "facts": {}}, kill=Mock())
    last.fetch_descriptor.side_effect = lambda **_: -1 if last.kill.called else os.open(os.devnull, os.O_RDONLY)
    gone = Mock(report={"stage": "serving", "facts": {}}, fetch_descriptor=AsyncMock(side_effect=Unavailable("ended")))
    attachment = await adopting(last, gone)
    attachment._keeper.store.assert_awaited_once()
    assert last.kill.called


async def test_stopping_process_gets_time_to_save_its_requests_on_an_old_kernel() -> None:
    without_resend, _ = negotiate(memoryview(abi.INIT_IN.pack(7, 31, 0, 0)), 0)
    stopping = AsyncMock(report={"stage": "stopping", "facts": without_resend.as_dict()}, kill=Mock())
    stopping.fetch_descriptor.return_value = os.open(os.devnull, os.O_RDONLY)
    await adopting(stopping)
    stopping.wait_or_kill.assert_awaited_once_with(30.0)
    assert not stopping.kill.called
