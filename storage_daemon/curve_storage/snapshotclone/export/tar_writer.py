"""Arrange the items of a directory's backup in a tar file.

A backup lists its tree breadth first, and has the extended attributes after a whole batch of files. A tar file needs
them in each file's header. It must also be depth first, because tar sets a directory's mode and times when it leaves
it. So the items are collected first, in a temporary database because there may be millions. Then all headers are
written, with room between them, and finally the data is filled in as it arrives.

An *item* is an inode, a further name, an extended attribute or an *extent*, which is a range of a file. Items refer to
an inode by its *index*, which is 0 for the top directory. A *member* is one entry of the tar file. It stores a sparse
file without its holes, and a `RegionPlanner` computes where each extent lies in that shortened data.
"""

import sqlite3
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

import msgspec

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import Corruption, CurveError
from curve_storage.fs.protocol.snapshots import TreeInode, TreeLink, TreeXattr
from curve_storage.snapshotclone.export import tar_format
from curve_storage.snapshotclone.export.output_file import OutputFile
from curve_storage.snapshotclone.export.tar_format import FileContent, RegionPlanner
from curve_storage.snapshotclone.store.directory_format import BackupItem, Extent
from curve_storage.units import KiB

MAX_PATH_BYTES: Final = 32 * KiB
"""Each member repeats its whole path, so the size of the archive grows with the square of the tree's depth."""
# The columns `inode` and `parent` hold indexes. The tables have one row for each:
#
#     inodes     inode, with its encoded `TreeInode` as `item`
#     names      directory entry
#     xattrs     extended attribute
#     contents   regular file, with the fields of its `FileContent`
#     extents    extent, with its offset within the data that the archive stores for its file
#     members    inode whose header has been written, with its first path and the position of its data in the archive
_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE inodes (inode INTEGER PRIMARY KEY, mode, item);
    CREATE TABLE names (parent INTEGER, name BLOB, inode INTEGER, PRIMARY KEY (parent, name)) WITHOUT ROWID;
    CREATE TABLE xattrs (inode INTEGER, name BLOB, value, PRIMARY KEY (inode, name));
    CREATE TABLE contents (inode INTEGER PRIMARY KEY, sparse_map, data_bytes);
    CREATE TABLE extents (inode INTEGER, length, kept_bytes, data_offset);
    CREATE TABLE members (inode INTEGER PRIMARY KEY, path, data_position);
"""
_decode_inode: Final = msgspec.msgpack.Decoder(TreeInode).decode


class Placement(NamedTuple):
    """Where an extent with `length` bytes goes: its first `kept_bytes` to `position` in the archive.

    The rest lies beyond the end of its file. `path` is empty if the whole file is left out.
    """

    length: int
    kept_bytes: int
    position: int
    path: bytes


class _Name(NamedTuple):
    path: bytes
    inode: TreeInode


class _OpenDirectory(NamedTuple):
    """A directory that is being listed, with the length of its path and its remaining names."""

    path_length: int
    entries: sqlite3.Cursor


class TarWriter:
    """Writes a tar file. Call `add` for each item, then `write_headers`, and then store the data at `list_placements`.

    Create one with `open_writer`.

    Attributes:
        sockets: The number of sockets, which tar cannot store. They have no content, and programs recreate them.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self.sockets = 0
        self._database = database
        # These describe the last inode, whose extents follow it directly.
        self._inode: TreeInode | None = None
        self._regions = RegionPlanner(0)
        self._extents_end = 0

    def add(self, item: BackupItem) -> None:
        """Add the next item. `DirectoryStream.check` must already have validated its sizes and inode indexes.

        Raises Corruption for what no file system can contain, such as the name "..", a file below a symbolic link, or
        a name that a link and a directory share. Extracting that could write outside the target directory.
        """
        try:
            match item:
                case TreeInode():
                    self._add_inode(item)
                case TreeLink():
                    _require(not stat.S_ISDIR(self._mode_of(item.index)), "a directory has two names")
                    self._add_name(item)
                case TreeXattr():
                    _require(bool(item.name) and b"\0" not in item.name, "an extended attribute has an invalid name")
                    self._database.execute("INSERT INTO xattrs VALUES (?, ?, ?)", (item.index, item.name, item.value))
                case Extent():
                    self._add_extent(item)
        except sqlite3.IntegrityError:
            raise Corruption("a name of a file or of an extended attribute occurs twice") from None

    def _add_inode(self, inode: TreeInode) -> None:
        _require(inode.mode < 1 << 16, "a file has an invalid mode")
        kind = stat.S_IFMT(inode.mode)
        _require(kind in tar_format.TYPE_FLAGS or kind == stat.S_IFSOCK, "a file has an unknown type")
        if kind == stat.S_IFLNK:
            _require(bool(inode.target) and b"\0" not in inode.target, "a symbolic link has an invalid target")
        if inode.index:
            self._add_name(inode)
        else:
            _require(kind == stat.S_IFDIR, "the top of the tree is not a directory")
        self._end_file()
        self._database.execute(
            "INSERT INTO inodes VALUES (?, ?, ?)", (inode.index, inode.mode, msgspec.msgpack.encode(inode))
        )
        self._inode = inode
        self._regions = RegionPlanner(inode.size)
        self._extents_end = 0

    def _add_name(self, item: TreeInode | TreeLink) -> None:
        name = item.name
        _require(name not in (b"", b".", b"..") and b"/" not in name and b"\0" not in name, "a file name is invalid")
        _require(stat.S_ISDIR(self._mode_of(item.parent)), "the parent of a file is not a directory")
        self._database.execute("INSERT INTO names VALUES (?, ?, ?)", (item.parent, name, item.index))

    def _add_extent(self, extent: Extent) -> None:
        inode = self._inode
        if inode is None or inode.index != extent.index or not stat.S_ISREG(inode.mode):
            raise Corruption("an extent does not follow its file")
        _require(extent.offset >= self._extents_end, "the extents of a file overlap")
        self._extents_end = extent.offset + extent.length
        kept_bytes = max(0, min(extent.length, inode.size - extent.offset))
        data_offset = self._regions.add(extent.offset, extent.offset + kept_bytes) if kept_bytes else 0
        self._database.execute(
            "INSERT INTO extents VALUES (?, ?, ?, ?)", (extent.index, extent.length, kept_bytes, data_offset)
        )

    def _end_file(self) -> None:
        if self._inode is not None and stat.S_ISREG(self._inode.mode):
            content = self._regions.finish()
            self._database.execute(
                "INSERT INTO contents VALUES (?, ?, ?)", (self._inode.index, content.sparse_map, content.data_bytes)
            )

    def _mode_of(self, index: int) -> int:
        (mode,) = self._database.execute("SELECT mode FROM inodes WHERE inode = ?", (index,)).fetchone()
        return int(mode)

    async def write_headers(self, output: OutputFile, leave_out: Callable[[bytes], None]) -> None:
        """Write everything but the files' data. `leave_out` is called with each path that is too long."""
        self._end_file()
        position = 0
        async for path, inode in cooperatively(self._walk()):
            if len(path) > MAX_PATH_BYTES:
                leave_out(path)
            elif stat.S_ISSOCK(inode.mode):
                self.sockets += 1
            else:
                position = self._write_member(output, position, path, inode)
        output.set_size(position + tar_format.END_BYTES)

    def _walk(self) -> Iterator[_Name]:
        """Yield all names, depth first. The paths of directories end with a slash."""
        (top,) = self._database.execute("SELECT item FROM inodes WHERE inode = 0").fetchone()
        path = b"./"
        yield _Name(path, _decode_inode(top))
        stack = [self._open_directory(0, path)]
        while stack:
            if (entry := stack[-1].entries.fetchone()) is None:
                stack.pop()
                continue
            name, item = entry
            inode = _decode_inode(item)
            # The last path is in this directory or below it, so it begins with the directory's path.
            path = path[: stack[-1].path_length] + name
            if stat.S_ISDIR(inode.mode):
                path += b"/"
                if len(path) <= MAX_PATH_BYTES:
                    stack.append(self._open_directory(inode.index, path))
            yield _Name(path, inode)

    def _open_directory(self, index: int, path: bytes) -> _OpenDirectory:
        query = "SELECT name, item FROM names JOIN inodes USING (inode) WHERE parent = ? ORDER BY name"
        return _OpenDirectory(len(path), self._database.execute(query, (index,)))

    def _write_member(self, output: OutputFile, position: int, path: bytes, inode: TreeInode) -> int:
        """Write the header for one name at `position`, and return the position of the next."""
        execute = self._database.execute
        key = (inode.index,)
        if earlier := execute("SELECT path FROM members WHERE inode = ?", key).fetchone():
            header = tar_format.encode_hard_link(path, inode, earlier[0])
            output.write(position, header)
            return position + len(header)
        row = execute("SELECT sparse_map, data_bytes FROM contents WHERE inode = ?", key).fetchone()
        content = FileContent(*row or ())
        xattrs = execute("SELECT name, value FROM xattrs WHERE inode = ? ORDER BY name", key)
        header = tar_format.encode_member(path, inode, xattrs, content)
        output.write(position, header)
        data_position = position + len(header)
        execute("INSERT INTO members VALUES (?, ?, ?)", (inode.index, path, data_position))
        return data_position + tar_format.padded_length(content.data_bytes)

    def list_placements(self) -> Iterator[Placement]:
        """Yield the place of each extent, in the order in which they were added."""
        query = """
            SELECT length, kept_bytes, data_position + data_offset, path
            FROM extents LEFT JOIN members USING (inode) ORDER BY extents.rowid
        """
        for length, kept_bytes, position, path in self._database.execute(query):
            yield Placement(length, kept_bytes, position, path) if path else Placement(length, 0, 0, b"")


@contextmanager
def open_writer() -> Iterator[TarWriter]:
    """Yield a writer, and remove its temporary database afterwards. Raises CurveError if that cannot be written."""
    try:
        # With an empty name, SQLite uses a file that has no name, once its cache of a few MiB is full.
        with closing(sqlite3.connect("")) as database:
            database.executescript(_SCHEMA)
            yield TarWriter(database)
    except sqlite3.OperationalError as error:
        raise CurveError(
            f"cannot keep the list of files in a temporary file: {error}",
            todo="Set TMPDIR to a writable directory with more free space",
        ) from error


def _require(condition: bool, fault: str) -> None:
    if not condition:
        raise Corruption(fault)
