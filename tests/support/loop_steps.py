"""Count how much work happens in each iteration of the event loop."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest


@contextmanager
def count_per_step(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> Iterator[list[int]]:
    """Provide the number of calls of a function in each iteration of the running loop. Other threads do not count."""
    counts = [0]
    original = getattr(owner, name)
    loop = asyncio.get_running_loop()
    thread = threading.get_ident()

    def counted(*arguments: Any, **options: Any) -> Any:
        if threading.get_ident() == thread:
            if not counts[-1]:
                loop.call_soon(counts.append, 0)
            counts[-1] += 1
        return original(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(owner, name, counted)
        yield counts
