"""Let time pass for the background loops, so that a test need not wait until one counts as hung."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from curve_storage.aio import repeat


@contextmanager
def seconds_later(seconds: float) -> Iterator[None]:
    """Report the rounds that are in progress as if they had made no progress for `seconds` more. No timer fires."""
    with pytest.MonkeyPatch.context() as patch:
        for loops in repeat._running.values():
            for loop in loops:
                if loop.round is not None:
                    patch.setattr(loop.round, "progressed_at", loop.round.progressed_at - seconds)
        yield
