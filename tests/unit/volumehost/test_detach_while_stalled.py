"""Tests for detaching a device with stalled I/O, which blocks the kernel's unbind call."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_storage.block.attach import loop
from curve_storage.errors import InUse
from curve_storage.volumehost.block import attachment as module


async def test_stalled_detach_times_out_so_forced_detach_can_run(monkeypatch: pytest.MonkeyPatch) -> None:
    flows = threading.Event()
    monkeypatch.setattr(loop, "detach", lambda *_, **__: flows.wait())
    monkeypatch.setattr(module, "PROBE_TIMEOUT", 0.05)
    attachment: Any = module.Attachment(Mock(), Mock(path="/a"))
    attachment.loop_device, attachment._tear_down = AsyncMock(), AsyncMock()
    try:
        async with asyncio.timeout(10):
            with pytest.raises(InUse, match="I/O is stalled"):
                await attachment.detach(force=False)
            attachment._tear_down.assert_not_awaited()
            await attachment.detach(force=True)
        attachment._tear_down.assert_awaited_once()
    finally:
        flows.set()


async def test_stalled_detaches_do_not_exhaust_thread_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    flows = threading.Event()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    stalled: Any = module.Attachment(Mock(), Mock(path="/a"))
    healthy: Any = module.Attachment(Mock(), Mock(path="/b"))
    stalled.loop_device = AsyncMock(return_value="stalled")
    healthy.loop_device, healthy._tear_down, healthy._find_mount = AsyncMock(), AsyncMock(), lambda: None
    monkeypatch.setattr(loop, "detach", lambda device, **_: device == "stalled" and flows.wait())
    try:
        monkeypatch.setattr(module, "PROBE_TIMEOUT", 0.05)
        for _ in range(3):
            with pytest.raises(InUse, match="I/O is stalled"):
                await stalled.detach(force=False)
        monkeypatch.setattr(module, "PROBE_TIMEOUT", 5.0)
        await healthy.detach(force=False)
        healthy._tear_down.assert_awaited_once()
    finally:
        flows.set()
