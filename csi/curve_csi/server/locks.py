"""One operation per volume at a time: a second one is answered ABORTED at once, as the CSI specification advises."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from curve_storage.errors import Aborted


class OperationLocks:
    def __init__(self) -> None:
        self._held: dict[str, tuple[str, str]] = {}

    @contextmanager
    def hold(self, key: str, operation: str) -> Iterator[Callable[[str], None]]:
        """Raises Aborted when another operation on `key` is under way, naming it and what it does at the moment: the
        holder tells that through the function it gets."""
        other = self._held.get(key)
        if other is not None:
            name, step = other
            raise Aborted(
                f"{name} of this volume is still under way{f': {step}' if step else ''}",
                where=key,
                todo="The caller repeats it later",
            )

        def doing(step: str) -> None:
            self._held[key] = (operation, step)

        self._held[key] = (operation, "")
        try:
            yield doing
        finally:
            del self._held[key]
