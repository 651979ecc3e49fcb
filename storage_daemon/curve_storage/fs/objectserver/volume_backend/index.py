"""The SQL tables of objects and free space. Every method must run inside a `Database` transaction.

Each data block below the high-water mark (`end`, stored as `used_up_to`) belongs to exactly one object or one row of
the table `free`. Blocks that are being written still count as free here, so no cleanup is needed after a crash.

An *extent* is a run of consecutive blocks of the volume, and a *gap* is a free extent. A *namespace* holds the objects
of one file system, and is called `folder` in the tables. The volume is put into use region by region, by raising the
high-water mark. The argument `reserved` has the blocks that are free here but must not be allocated, for example
because they are being written.
"""

from contextlib import closing
from typing import Any, Final, NamedTuple

import apsw

from curve_storage.errors import Internal
from curve_storage.fs.objectserver.volume_backend import extents
from curve_storage.fs.objectserver.volume_backend.extents import Extent

_SCHEMA: Final = """
    CREATE TABLE totals (used_up_to INTEGER, free INTEGER);
    CREATE TABLE folders (id INTEGER PRIMARY KEY);
    CREATE TABLE free (start INTEGER PRIMARY KEY, count INTEGER);
    CREATE INDEX free_by_length ON free (count) WHERE count > 1;
    CREATE TABLE objects (
        folder INTEGER, name TEXT, size INTEGER, checksum INTEGER, extents BLOB, PRIMARY KEY (folder, name)
    ) WITHOUT ROWID;
    INSERT INTO totals VALUES (0, 0);
"""
"""The database has limited room, and deletions must fit into it too.

Each deleted tiny object can leave a gap of one block. Such gaps get a row in `free`, but no entry in `free_by_length`.
"""


class IndexEntry(NamedTuple):
    """The index entry of an object: its size in bytes, the CRC-32C of its data, and its extents."""

    size: int
    checksum: int
    extents: list[Extent]


class Index:
    """Queries and updates of the index tables."""

    def __init__(self, sql: apsw.Connection) -> None:
        self._sql = sql

    def _rows(self, statement: str, *values: int | str | bytes) -> list[Any]:
        return self._sql.execute(statement, values).fetchall()

    def create(self) -> None:
        self._rows(_SCHEMA)

    def totals(self) -> tuple[int, int]:
        """Return the block address up to which the volume is in use, and the number of free blocks below it."""
        ((end, free),) = self._rows("SELECT used_up_to, free FROM totals")
        return end, free

    def spare_pages(self) -> int:
        """Return the number of unused pages within the SQLite database."""
        ((pages,),) = self._rows("PRAGMA freelist_count")
        return int(pages)

    # ---- Namespaces and objects

    def has_namespace(self, namespace: int) -> bool:
        return bool(self._rows("SELECT 1 FROM folders WHERE id = ?", namespace))

    def add_namespace(self, namespace: int) -> None:
        self._rows("INSERT OR IGNORE INTO folders VALUES (?)", namespace)

    def remove_namespace(self, namespace: int) -> None:
        self._rows("DELETE FROM folders WHERE id = ?", namespace)

    def find(self, namespace: int, name: str) -> IndexEntry | None:
        rows = self._rows("SELECT size, checksum, extents FROM objects WHERE folder = ? AND name = ?", namespace, name)
        if not rows:
            return None
        size, checksum, encoded_extents = rows[0]
        return IndexEntry(size, checksum, extents.decode(encoded_extents))

    def names(self, namespace: int, after: str, limit: int) -> list[tuple[str, int]]:
        """Return the names and sizes of up to `limit` objects that sort after `after`."""
        statement = "SELECT name, size FROM objects WHERE folder = ? AND name > ? ORDER BY name LIMIT ?"
        return self._rows(statement, namespace, after, limit)

    def entries(self) -> list[tuple[int, str, IndexEntry]]:
        """Return the namespace, name and entry of every object."""
        # In a damaged index, this table can include a page of `free_by_length`, whose rows have no extents.
        rows = self._rows("SELECT folder, name, size, checksum, extents FROM objects WHERE typeof(extents) = 'blob'")
        return [
            (namespace, name, IndexEntry(size, crc, extents.decode(runs))) for namespace, name, size, crc, runs in rows
        ]

    def structural_problems(self) -> list[str]:
        return [text for (text,) in self._rows("PRAGMA integrity_check") if text != "ok"]

    def add(self, namespace: int, name: str, entry: IndexEntry) -> None:
        """Insert an object. Its extents must be free, and its name must be unused."""
        for extent in entry.extents:
            self._allocate(extent)
        values = namespace, name, entry.size, entry.checksum, extents.encode(entry.extents)
        self._rows("INSERT INTO objects VALUES (?, ?, ?, ?, ?)", *values)

    def remove(self, namespace: int, name: str) -> list[Extent]:
        """Remove an object, and return the extents that became free. A missing object frees nothing."""
        entry = self.find(namespace, name)
        if entry is None:
            return []
        self._rows("DELETE FROM objects WHERE folder = ? AND name = ?", namespace, name)
        for extent in entry.extents:
            self._free(extent)
        return entry.extents

    # ---- Free space

    def all_free(self) -> list[Extent]:
        return self._rows("SELECT start, count FROM free")

    def best_fit(self, count: int, reserved: list[Extent]) -> list[Extent]:
        """Return one extent of `count` free blocks outside `reserved`, or an empty list if there is none.

        It is taken from the shortest gap that fits, which preserves long gaps for large objects. A single block is
        taken from the lowest gap.
        """
        # SQLite uses the partial index `free_by_length` only if the query repeats its condition.
        order = "ORDER BY start" if count == 1 else "AND count > 1 ORDER BY count, start"
        with closing(self._sql.cursor()) as cursor:
            free: Any = cursor.execute(f"SELECT start, count FROM free WHERE count >= ? {order}", (count,))
            for start, length in extents.subtract(free, reserved):
                if length >= count:
                    return [(start, count)]
        return []

    def longest_free(self, count: int, reserved: list[Extent]) -> list[Extent]:
        """Return `count` free blocks outside `reserved` from the longest gaps, or fewer if space runs out."""
        with closing(self._sql.cursor()) as cursor:
            # Gaps of one block are not in the index by length, so a second query finds them if they are needed.
            conditions = ("count > 1 ORDER BY count DESC", "count = 1")
            free: Any = (row for each in conditions for row in cursor.execute(f"SELECT * FROM free WHERE {each}"))
            return sorted(extents.slice_extents(extents.subtract(free, reserved), 0, count))

    def free_run(self, block: int) -> Extent:
        """Return the last free extent that starts at or before `block`, or (0, 0) if there is none."""
        rows = self._rows("SELECT start, count FROM free WHERE start <= ? ORDER BY start DESC LIMIT 1", block)
        return rows[0] if rows else (0, 0)

    def extend(self, extent: Extent) -> None:
        """Put the next data region of the volume into use: add it to the free space and advance the high-water mark."""
        self._free(extent)
        self._rows("UPDATE totals SET used_up_to = ?", extents.end_of(extent))

    def _allocate(self, extent: Extent) -> None:
        """Cut an extent out of the free extent that contains it, and keep what is left on either side."""
        start, count = extent
        gap_start, gap_count = self.free_run(start)
        left_before = start - gap_start
        left_after = (gap_start + gap_count) - (start + count)
        if left_after < 0:
            raise Internal(f"cannot allocate {count} blocks at address {start}: they are not free")
        if left_before > 0:
            self._rows("UPDATE free SET count = ? WHERE start = ?", left_before, gap_start)
        else:
            self._rows("DELETE FROM free WHERE start = ?", gap_start)
        if left_after:
            self._rows("INSERT INTO free VALUES (?, ?)", start + count, left_after)
        self._rows("UPDATE totals SET free = free - ?", count)

    def _free(self, extent: Extent) -> None:
        """Add an extent to the free space, and join it with the free extents directly before and after it."""
        start, count = extent
        end = start + count
        # This finds a gap that overlaps the extent if there is one, and otherwise the nearest gap before it.
        first, length = self.free_run(end - 1)
        if first + length > start:
            raise Internal(f"cannot free {count} blocks at address {start}: some of them are already free")
        if first + length == start:
            start = first
        for (following,) in self._rows("SELECT count FROM free WHERE start = ?", end):
            self._rows("DELETE FROM free WHERE start = ?", end)
            end += following
        self._rows("INSERT OR REPLACE INTO free VALUES (?, ?)", start, end - start)
        self._rows("UPDATE totals SET free = free + ?", count)
