"""Test that a volume stays usable whatever a step has or has not done by the time that it times out.

The volume host runs in the test's process, so that its helper can be made slow. Everything else is real.
"""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.attach import loop
from curve_storage.clock import SystemClock
from curve_storage.errors import DeadlineExceeded, InUse, Unavailable
from curve_storage.fuse import mount
from curve_storage.startup.config import load
from curve_storage.system import mountinfo
from curve_storage.units import MiB
from curve_storage.volumehost import host as host_module
from curve_storage.volumehost import unmount
from curve_storage.volumehost.block import attachment as attachment_module
from curve_storage.volumehost.block import orphans
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.state import Backend
from curve_storage.volumehost.supervisor.supervised import Health
from tests.support import file_volume_process

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]


@pytest.fixture
async def host(make_node: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[VolumeHost]:
    node = make_node(start=False)
    node.start_keeper()
    node.create(1, 16 * MiB)
    for name, value in file_volume_process.environment(node.devices).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(host_module, "VOLUME_PROGRAM", file_volume_process.PROGRAM)
    monkeypatch.setattr(host_module, "_REMOVAL_RETRY_INTERVAL", 0.2)
    made = VolumeHost(load(VolumeHostConfig, node.config), SystemClock())
    made._context.spare.close()
    await made.start()
    yield made
    await made.stop()


async def attach_and_read(host: VolumeHost) -> loop.LoopDevice:
    device = await (await host.attach(1, "/v1", 0, Backend.LOOP, read_only=False)).loop_device()
    assert device is not None and len(await asyncio.to_thread(device.path.read_bytes)) == 16 * MiB
    return device


def mounts_of(host: VolumeHost) -> list[mountinfo.Mount]:
    return [each for each in mountinfo.mounts() if each.target.is_relative_to(host.config.volumes)]


async def until(check: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not check():
            await asyncio.sleep(0.05)


async def time_out(operation: str, path: Path, *, deadline: float) -> None:
    raise DeadlineExceeded(f"{operation} did not return")


async def test_unmount_that_times_out_after_it_has_worked_completes_the_detach(
    host: VolumeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow(operation: str, path: Path, *, deadline: float) -> None:
        await asyncio.to_thread(mount.unmount, path)
        await time_out(operation, path, deadline=deadline)

    await attach_and_read(host)
    monkeypatch.setattr(unmount, "probe", slow)
    await host.detach(1, force=False)
    assert not host.attachments and not mounts_of(host)


@pytest.mark.parametrize("first", ["attach", "detach"])
@pytest.mark.parametrize("then", ["nothing", "attach"])
@pytest.mark.slow
async def test_cleanup_that_times_out_is_finished_later(
    host: VolumeHost, monkeypatch: pytest.MonkeyPatch, first: str, then: str
) -> None:
    if first == "detach":
        await attach_and_read(host)
    with monkeypatch.context() as patch:
        patch.setattr(unmount, "probe", time_out)
        patch.setattr(attachment_module.Attachment, "bind", lambda _: time_out("bind", Path(), deadline=0))
        with pytest.raises(DeadlineExceeded):
            await (host.detach(1, force=False) if first == "detach" else attach_and_read(host))
        assert host.get(1).condition()[0] is Health.FAILED
    if then == "attach":
        await attach_and_read(host)
        await asyncio.sleep(0.5)
        assert len(mounts_of(host)) == 1 and host.get(1).condition()[0] is Health.HEALTHY
    else:
        await until(lambda: not host.attachments)
        assert not mounts_of(host) and not any(host.config.volumes.iterdir())


async def test_attachment_without_mount_starts_no_processes_and_is_replaced(host: VolumeHost) -> None:
    await asyncio.to_thread(loop.detach, await attach_and_read(host))
    old = host.get(1)
    await asyncio.to_thread(mount.unmount, old.file.parent)
    await until(lambda: old.condition()[0] is Health.FAILED)
    assert old.state.takeovers == 0
    await attach_and_read(host)


async def test_device_is_not_handed_out_while_a_late_detach_may_remove_it(
    host: VolumeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    await attach_and_read(host)
    flows = threading.Event()
    detach = loop.detach
    with monkeypatch.context() as patch:
        patch.setattr(loop, "detach", lambda device, **_: flows.wait() and detach(device))
        patch.setattr(attachment_module, "PROBE_TIMEOUT", 0.2)
        try:
            with pytest.raises(InUse, match="stalled"):
                await host.detach(1, force=False)
            with pytest.raises(Unavailable, match="still waiting"):
                await attach_and_read(host)
        finally:
            flows.set()
        await until(lambda: not host.get(1)._loop_detacher.is_pending)
    await attach_and_read(host)


def test_late_detach_leaves_next_user_of_the_device_number_alone(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(MiB))
    device = loop.attach(tmp_path / "file")
    try:
        loop.detach(loop.LoopDevice(device.number, device.backing, device.sequence - 1), force=True, timeout=0)
        assert loop.is_bound(device)
    finally:
        loop.detach(device)


async def test_served_orphan_is_not_aborted_because_its_probe_is_slow(
    host: VolumeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = await attach_and_read(host)
    await host.get(1).stop_supervising()
    for control in host._context.store.control_sockets(1):
        control.unlink()
    monkeypatch.setattr(orphans, "probe", time_out)
    held = await asyncio.to_thread(os.open, device.path, os.O_RDWR | os.O_EXCL)
    try:
        await orphans.remove_orphans(host._context, set())
        assert mounts_of(host)
        await asyncio.to_thread(os.pwrite, held, b"x", 0)
        await asyncio.to_thread(os.fsync, held)
    finally:
        os.close(held)
