"""Tests for rare races during the handover between volume hosts."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from curve_storage.clock import SystemClock
from curve_storage.volumehost import daemon as module
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.host import VolumeHost

A_WHILE = 0.05


def configured(root: Path) -> VolumeHostConfig:
    return VolumeHostConfig(root=root, node="n1", hand_over=60)


@pytest.fixture
async def acting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Any, Any]]:
    """Create an active daemon and its host, without data processes."""
    host = AsyncMock(spec=VolumeHost, busy=False, keeper_problem=None, attachments={}, children=list, inherited=list)
    server = Mock(start=AsyncMock(), stop=AsyncMock())
    monkeypatch.setattr(module, "_POLL_INTERVAL", 0.001)
    monkeypatch.setattr(module, "_PATIENT_INTERVAL", 0.001)
    monkeypatch.setattr(module, "VolumeHost", lambda *_: host)
    monkeypatch.setattr(module, "create_server", lambda: server)
    monkeypatch.setattr(module, "HttpEndpoint", lambda *_, **_options: server)
    for name in ("ActiveHostLock", "listen", "metrics"):
        monkeypatch.setattr(module, name, MagicMock())
    daemon: Any = module.VolumeHostDaemon(configured(tmp_path), SystemClock())
    daemon._active_lock.is_handover_requested.return_value = False
    running = asyncio.create_task(daemon.run())
    while daemon._readiness_problem() or daemon._host is None:
        await asyncio.sleep(0.001)
    yield daemon, host
    host.busy = False
    daemon.stop()
    await asyncio.wait_for(running, 10)


async def test_stopping_host_finishes_upgrade_of_its_first_volume(acting: tuple[Any, Any]) -> None:
    """The new data process becomes the host's child only when the upgrade completes."""
    daemon, host = acting
    host.busy = True
    daemon.stop()
    await asyncio.sleep(A_WHILE)
    host.stop.assert_not_awaited()


async def test_host_stays_ready_after_failed_handover(acting: tuple[Any, Any]) -> None:
    """Otherwise Kubernetes would terminate it in favour of the successor that has just failed."""
    daemon, host = acting
    host.start.side_effect = asyncio.Event().wait
    host.keeper_problem = "the keeper has not been contacted yet"
    daemon._active_lock.is_handover_requested.return_value = True
    while host.start.await_count < 2:
        await asyncio.sleep(0.001)
    assert daemon._readiness_problem() is None


async def test_handover_waits_for_running_resize(tmp_path: Path) -> None:
    """A resize writes the volume's state file, which belongs to the next host after the handover."""
    host = VolumeHost(configured(tmp_path), SystemClock())
    answered = asyncio.Event()
    host.attachments[1] = Mock(lock=asyncio.Lock(), resize=lambda size: answered.wait())
    resizing = asyncio.create_task(host.resize(1, 2))
    await asyncio.sleep(0)
    assert host.busy
    answered.set()
    await resizing
