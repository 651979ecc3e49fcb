"""What meets what in a mount: locks, releases, reads, other mounts, and the end of its data process."""

from __future__ import annotations

import errno
import os
from typing import Any

import pytest

from curve_storage.files.requests import SESSION_TTL


async def lose_the_lock(world: Any, loser: Any, handle: int) -> Any:
    """The mount that has taken it, and written."""
    await loser.lock(handle)
    await loser.write(b"loser!")
    world.wait(int(SESSION_TTL) + 1)
    winner = world.mount(2)
    await winner.lock(await winner.open())
    await winner.write(b"winner", flags=os.O_DSYNC)
    return winner


async def test_what_was_written_under_a_lost_lock_is_not_stored_at_the_release(world: Any) -> None:
    loser = world.mount(1)
    handle = await loser.open()
    winner = await lose_the_lock(world, loser, handle)
    with pytest.raises(OSError) as raised:
        await loser.flush()
    assert raised.value.errno == errno.EIO
    await loser.release(handle)
    assert await winner.read(os.O_DIRECT) == b"winner"
    await loser.open()
    await loser.write(b"afresh", flags=os.O_DSYNC)
