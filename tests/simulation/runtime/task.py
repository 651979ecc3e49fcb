"""Asyncio tasks whose iteration order in a set is the same in every run."""

import asyncio


class SimTask(asyncio.Task):  # type: ignore[type-arg]
    """A task hashed by its creation number, assigned on demand because asyncio hashes it during construction."""

    number = 0

    def __hash__(self) -> int:
        if not self.number:
            self.number = self.get_loop().next_number()  # type: ignore[attr-defined]
        return self.number
