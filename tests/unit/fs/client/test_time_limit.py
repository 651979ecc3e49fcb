"""Test the staged writes of a running mount that missed heartbeats for longer than its time limit."""

import errno
from typing import Any

import pytest

from curve_storage.fs.client.background import BackgroundTasks
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.leases import AcquireLease
from curve_storage.fs.protocol.requests.sessions import RenewSession

LIMIT = 60


async def silent_mount(world: Any) -> tuple[Any, BackgroundTasks, int]:
    """Returns a mount with a staged write, its background work (not started), and the open handle."""
    mount = world.mount(1)
    background_tasks = BackgroundTasks(mount.files, LIMIT)
    await mount.files.metadata.execute(ROOT_INO, background_tasks.registration)
    handle = await mount.open()
    await mount.write(b"old data", handle=handle)
    return mount, background_tasks, handle


@pytest.mark.parametrize("flush_first", [False, True])
async def test_overdue_staged_writes_are_dropped_and_mount_continues(world: Any, flush_first: bool) -> None:
    mount, background_tasks, handle = await silent_mount(world)
    world.wait(LIMIT + 1)
    if flush_first:
        with pytest.raises(OSError) as raised:
            await mount.flush()
        assert raised.value.errno == errno.EIO
    await background_tasks._renew(ROOT_INO)
    with pytest.raises(OSError) as raised:
        await mount.sync(handle)
    assert raised.value.errno == errno.EIO
    assert await world.mount(2).read() == b""
    assert not list((world.folder / "mount1" / "staged").iterdir())
    await mount.write(b"new")
    await mount.flush()
    assert await world.mount(3).read() == b"new"


async def test_cluster_outage_does_not_count_toward_time_limit(world: Any) -> None:
    mount, background_tasks, _ = await silent_mount(world)
    world._wall += 86_400_000
    world.wait(LIMIT - 10)
    await background_tasks._renew(ROOT_INO)
    await mount.flush()
    assert await world.mount(2).read() == b"old data"


async def test_a_mount_stays_overdue_until_it_resumes_in_time(world: Any) -> None:
    mount, _, _ = await silent_mount(world)
    change = mount.files.metadata.execute
    world.wait(LIMIT + 1)
    assert (await change(ROOT_INO, RenewSession())).overdue and (await change(ROOT_INO, RenewSession())).overdue
    assert (await change(ROOT_INO, AcquireLease(world.node, False))).grant is None
    world.wait(LIMIT + 1)
    assert (await change(ROOT_INO, RenewSession(resume=True))).overdue
    assert not (await change(ROOT_INO, RenewSession(resume=True))).overdue


async def test_close_reports_overdue_writes_that_were_dropped_in_the_background(world: Any) -> None:
    mount, background_tasks, handle = await silent_mount(world)
    world.wait(LIMIT + 1)
    await background_tasks._renew(ROOT_INO)
    with pytest.raises(OSError) as raised:
        await mount.files.close(world.node, handle)
    assert raised.value.errno == errno.EIO


async def test_short_disconnection_loses_nothing(world: Any) -> None:
    mount, background_tasks, handle = await silent_mount(world)
    world.wait(LIMIT - 1)
    await background_tasks._renew(ROOT_INO)
    await mount.sync(handle)
    assert await world.mount(2).read() == b"old data"
