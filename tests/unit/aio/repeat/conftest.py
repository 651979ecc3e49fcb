"""Run these tests on an event loop whose clock jumps to the next timer."""

import asyncio
import selectors
from collections.abc import Callable
from typing import Any


class _SkippingSelector(selectors.DefaultSelector):
    """Advances the time instead of waiting, so that days pass at once and timers fire at exact times."""

    now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        self.now += timeout or 0.0
        return super().select(0)


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)

    def time(self) -> float:
        return self._skipping.now


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"virtual": _VirtualLoop}
