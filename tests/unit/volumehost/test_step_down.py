"""Moments of a hand-over that real hosts meet only by chance."""

from __future__ import annotations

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
    """A daemon that serves, and its host, which has no data process."""
    host = AsyncMock(spec=VolumeHost, busy=False, keeper_problem=None, attachments={}, children=list, inherited=list)
    server = Mock(start=AsyncMock(), stop=AsyncMock())
    monkeypatch.setattr(module, "_LOOK", 0.001)
    monkeypatch.setattr(module, "VolumeHost", lambda *_: host)
    monkeypatch.setattr(module, "make_server", lambda: server)
    monkeypatch.setattr(module, "HttpEndpoint", lambda *_: server)
    for name in ("Office", "listen", "metrics"):
        monkeypatch.setattr(module, name, MagicMock())
    daemon: Any = module.Daemon(configured(tmp_path), SystemClock())
    daemon._office.wanted.return_value = False
    running = asyncio.create_task(daemon.run())
    while daemon._not_ready() or daemon._host is None:
        await asyncio.sleep(0.001)
    yield daemon, host
    host.busy = False
    daemon.stop()
    await asyncio.wait_for(running, 10)


async def test_a_host_that_is_to_stop_finishes_the_upgrade_of_its_first_volume(acting: tuple[Any, Any]) -> None:
    """The new data process is its child only at the end of that."""
    daemon, host = acting
    host.busy = True
    daemon.stop()
    await asyncio.sleep(A_WHILE)
    host.stop.assert_not_awaited()


async def test_a_host_that_acts_again_stays_ready(acting: tuple[Any, Any]) -> None:
    """Else Kubernetes ends it, in favour of the successor that has just failed."""
    daemon, host = acting
    host.start.side_effect = asyncio.Event().wait
    host.keeper_problem = "the keeper has not been contacted yet"
    daemon._office.wanted.return_value = True
    while host.start.await_count < 2:
        await asyncio.sleep(0.001)
    assert daemon._not_ready() is None


async def test_a_resize_is_waited_for_as_every_other_operation(tmp_path: Path) -> None:
    """It writes the volume's state, which is the next host's then."""
    host, answered = VolumeHost(configured(tmp_path), SystemClock()), asyncio.Event()
    host.attachments[1] = Mock(lock=asyncio.Lock(), resize=lambda size: answered.wait())
    resizing = asyncio.create_task(host.resize(1, 2))
    await asyncio.sleep(0)
    assert host.busy
    answered.set()
    await resizing
