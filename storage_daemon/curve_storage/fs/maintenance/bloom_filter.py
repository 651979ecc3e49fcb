"""A set of names that has a fixed size in memory, at the price of false positives.

`orphans` uses it to remember which objects are referenced. A false positive there only spares an orphan for one run.
"""


class BloomFilter:
    """A set of names with a fixed size in memory, whose membership test can give false positives.

    Which names are false positives depends on `salt`. With one name for every byte of `size`, their rate is 5%.
    """

    def __init__(self, size: int, salt: int) -> None:
        self._bits = bytearray(size)
        self._salt = f"{salt:x}"

    def _positions(self, name: str) -> tuple[int, int]:
        """Return the numbers of the two bits that stand for a name. Each comes from one half of its hash."""
        digest = hash(self._salt + name)
        count = 8 * len(self._bits)
        return (digest & 0xFFFFFFFF) % count, (digest >> 32 & 0xFFFFFFFF) % count

    def add(self, name: str) -> None:
        for position in self._positions(name):
            self._bits[position >> 3] |= 1 << (position & 7)

    def __contains__(self, name: str) -> bool:
        first, second = self._positions(name)
        return self._is_set(first) and self._is_set(second)

    def _is_set(self, position: int) -> bool:
        return bool(self._bits[position >> 3] & (1 << (position & 7)))
