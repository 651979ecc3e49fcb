"""Test the dictionary that consists of shards."""

import asyncio

from curve_storage.aio.sharded_dict import ShardedDict


async def test_it_behaves_like_a_dictionary_and_is_cleared_in_steps() -> None:
    plain = {number: -number for number in range(50_000)}
    sharded = ShardedDict[int, int](lambda number: number % 100)
    sharded.update(plain)
    assert sharded.pop(7) == plain.pop(7)
    assert sharded == plain and 8 in sharded and 7 not in sharded and sharded.get(7) is None
    clearing = asyncio.create_task(sharded.clear_in_steps())
    await asyncio.sleep(0)
    assert len(plain) / 2 < len(sharded) < len(plain)
    await clearing
    assert not sharded
