"""Compare changes that are buffered in memory with an engine that has stored them."""

import random
from typing import Any

import pytest

from curve_storage.fs.metaserver.deferred_writes import DeferredWrites


@pytest.mark.parametrize("seed", range(5))
def test_reads_see_deferred_writes_as_if_stored(replicas: Any, seed: int) -> None:
    rng = random.Random(seed)
    keys = [bytes((9, number)) for number in range(30)]
    model = replicas().machine.kv_store
    engine = replicas().machine.kv_store
    for each in (model, engine):
        each.write(dict.fromkeys(keys[::2], b"old"))
    backlog = DeferredWrites(engine)
    for step in range(60):
        changes = {key: rng.choice((None, b"%d" % step)) for key in rng.sample(keys, 1)}
        ranges = [sorted(rng.sample(keys, 2))] * (step % 20 == 19)
        for each in (model, backlog):
            each.write(changes, ranges)
        assert [backlog.get(key) for key in keys] == [model.get(key) for key in keys]
        for backwards in (False, True):
            asked = (*sorted(rng.sample(keys, 2)), rng.choice((1, 3, 99)))
            assert backlog.scan(*asked, backwards=backwards) == model.scan(*asked, backwards=backwards)
    backlog.flush()
    assert engine.scan(b"", b"\xff", 99) == model.scan(b"", b"\xff", 99)
