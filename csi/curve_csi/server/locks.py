"""Allow one operation per volume at a time. A second one fails with ABORTED, as the CSI specification advises."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from curve_storage.errors import Aborted


class OperationLocks:
    """Non-blocking locks that record which operation holds each key, and its current step."""

    def __init__(self) -> None:
        self._held: dict[str, tuple[str, str]] = {}

    @contextmanager
    def hold(self, key: str, operation: str) -> Iterator[Callable[[str], None]]:
        """Hold the lock for `key`, and yield a function through which the operation reports its current step.

        Raises:
            Aborted: Another operation holds the lock. The message names that operation and its step.
        """
        other = self._held.get(key)
        if other is not None:
            name, step = other
            raise Aborted(
                f"{name} of this volume is still in progress{f': {step}' if step else ''}",
                where=key,
                todo="The caller retries automatically",
            )

        def report_step(step: str) -> None:
            self._held[key] = (operation, step)

        self._held[key] = (operation, "")
        try:
            yield report_step
        finally:
            del self._held[key]
