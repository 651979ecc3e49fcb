"""Export backups from a bucket in memory to disk images and tar files."""

import asyncio
import copy
import errno
import os
import stat
import subprocess
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.crypto.encryption import Sealer, WrongKey
from curve_storage.errors import AlreadyExists, Corruption, FailedPrecondition, NoSpace, NotFound, Unavailable
from curve_storage.fs.protocol.model import Slice
from curve_storage.fs.protocol.snapshots import TreeInode, TreeItem, TreeLink, TreeSlice, TreeXattr
from curve_storage.snapshotclone.export import output_file, selection, tar_format
from curve_storage.snapshotclone.export.bucket import Bucket
from curve_storage.snapshotclone.export.exporter import PARALLEL_DOWNLOADS, Exporter
from curve_storage.snapshotclone.steps import backup_steps
from curve_storage.snapshotclone.steps.uploader import PieceReader, Uploader
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.directory_packer import Packer
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, BackupHeader
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.snapshotclone.store.source_pages import SourcePiece
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import GiB, KiB, MiB, TiB
from tests.support.memory_bucket import MemoryBucket
from tests.unit.snapshotclone.rig import FOREIGN_SEALER, KEYRING, Service, Volume

pytestmark = pytest.mark.virtual_time
NOW_MS = 100
TOP = TreeInode(0, 0, b"", stat.S_IFDIR | 0o755, 1, 2, 3 * 10**9, 4 * 10**9 + 5, 6, 4096)


class Laptop:
    """Exports the backups of a service to `file`, and keeps the warnings."""

    def __init__(self, directory: Path) -> None:
        self.store = MemoryBucket(latency=0.1)
        self.service = Service(self.store)
        self.file = directory / "export"
        self.warnings: list[str] = []
        self.progress: Any = lambda done, total: None

    async def export(self, reference: str, *, partial: bool = False, sealer: Sealer | None = None) -> bool:
        """Export a backup, check that the bucket was only read, and return whether the file is complete."""
        self.store.requests.clear()
        bucket = Bucket(self.store, sealer or Sealer(KEYRING), self.warnings.append)
        try:
            with output_file.create(self.file) as output:
                backup = await bucket.open_backup(reference, lambda done, total: None)
                exporter = Exporter(backup, bucket, partial, self.progress, self.warnings.append)
                await exporter.write(output)
        except BaseException:
            assert not list(self.file.parent.iterdir())
            raise
        assert self.store.requests.keys() <= {"get", "listing"}
        return not exporter.is_damaged

    def has_pieces(self, pieces: dict[int, bytes]) -> bool:
        with self.file.open("rb") as image:
            return all(os.pread(image.fileno(), PIECE_BYTES, n * PIECE_BYTES) == data for n, data in pieces.items())

    async def back_up_tree(self, items: Sequence[TreeItem]) -> str:
        """Back up a tree whose slices are all inline, and return the backup's ID."""
        run = self.service.begin(Volume())
        files = sum(isinstance(item, TreeInode | TreeLink) for item in items)
        await run.save(source=replace(run.task.source, filesystem="shared", files=files, used_bytes=TiB))

        async def list_pages() -> Any:
            packer = Packer()
            for page in [*(page for item in items for page in packer.add(item)), *packer.finish()]:
                yield page

        async def read(pieces: Sequence[SourcePiece[Any]]) -> list[bytes]:
            return [each.origin if isinstance(each.origin, bytes) else b"".join(cut(each.origin)) for each in pieces]

        def cut(parts: Any) -> Iterator[bytes]:
            for item, start, end in parts:
                yield item.file_slice.data[start - item.file_slice.offset : end - item.file_slice.offset]

        async def add_pages(_: object, uploader: Uploader) -> None:
            await uploader.add_pages(list_pages(), PieceReader(read, lambda pieces: pytest.fail("there is no peer")))

        await backup_steps.upload(add_pages, run)
        return run.task.id


@pytest.fixture
def laptop(tmp_path: Path) -> Laptop:
    (directory := tmp_path / "out").mkdir()
    return Laptop(directory)


def filled(*pieces: int) -> Volume:
    volume = Volume()
    volume.fill(*pieces)
    return volume


def inode(index: int, name: bytes, kind: int = stat.S_IFREG, **fields: Any) -> TreeInode:
    return replace(TOP, **{"index": index, "name": name, "mode": kind | 0o750, "size": 0} | fields)


def file_with(index: int, name: bytes, size: int, ranges: dict[int, bytes], **fields: Any) -> list[TreeItem]:
    slices = (TreeSlice(index, index, Slice(start, len(data), data=data)) for start, data in ranges.items())
    return [inode(index, name, size=size, **fields), *slices]


def content_of(size: int, ranges: dict[int, bytes]) -> bytes:
    content = bytearray(size)
    for start, data in ranges.items():
        content[start : start + len(data)] = data
    return bytes(content[:size])


# ---- Images


async def test_image_of_an_incremental_backup_has_the_data_and_is_sparse_and_private(laptop: Laptop) -> None:
    volume = filled(0, 1, 5000, TiB // PIECE_BYTES - 1)
    await laptop.service.back_up(volume)
    volume.fill(1, 7)
    volume.write(9 * PIECE_BYTES, bytes(PIECE_BYTES))
    assert await laptop.export((await laptop.service.back_up(volume)).id)
    info = laptop.file.stat()
    assert laptop.has_pieces(volume.pieces()) and os.listdir(laptop.file.parent) == [laptop.file.name]
    assert (info.st_size, stat.S_IMODE(info.st_mode)) == (TiB, 0o600) and info.st_blocks * 512 < 6 * PIECE_BYTES


async def test_image_of_a_volume_that_ends_within_a_chunk_has_its_size(laptop: Laptop) -> None:
    volume = filled(0)
    volume.size = 21 * MiB
    volume.write(volume.size - 4 * KiB, os.urandom(4 * KiB))
    assert await laptop.export((await laptop.service.back_up(volume)).id)
    assert laptop.has_pieces(volume.pieces()) and laptop.file.stat().st_size == volume.size


@pytest.mark.medium
async def test_downloads_overlap_but_stay_close_to_what_is_written(laptop: Laptop) -> None:
    pages = 100
    backup = await laptop.service.back_up(filled(*(page * VOLUME_PAGE_BYTES // PIECE_BYTES for page in range(pages))))
    requests = []
    laptop.progress = lambda done, total: requests.append(laptop.store.requests["get"])
    await laptop.export(backup.id)
    # When the first piece is written, both the lists of later pages and their data have been requested.
    assert 2 * PARALLEL_DOWNLOADS < requests[0] < 4 * PARALLEL_DOWNLOADS < 2 * pages < requests[-1]


@pytest.mark.medium
@pytest.mark.parametrize("seconds", [5, 3600])
async def test_only_a_long_outage_ends_an_export(laptop: Laptop, monkeypatch: pytest.MonkeyPatch, seconds: int) -> None:
    monkeypatch.setattr("curve_storage.snapshotclone.export.bucket.OUTAGE_SECONDS", 30)
    volume = filled(*range(0, 40_000, 1000))
    backup = await laptop.service.back_up(volume)

    def begin_outage(done: int, total: int) -> None:
        if done == PIECE_BYTES:
            laptop.store.refused.add("get")
            asyncio.get_running_loop().call_later(seconds, laptop.store.refused.clear)

    laptop.progress = begin_outage
    if seconds > 30:
        with pytest.raises(Unavailable):
            await laptop.export(backup.id)
    else:
        assert await laptop.export(backup.id) and laptop.has_pieces(volume.pieces())
    assert len(laptop.warnings) == 1 and "will retry" in laptop.warnings[0]


@pytest.mark.medium
@pytest.mark.parametrize("damage", ["changed", "missing", "bad block"])
async def test_damaged_volume_is_exported_only_on_request(laptop: Laptop, damage: str) -> None:
    volume = filled(3)
    volume.bad_blocks = {3 * PIECE_BYTES // 4096} if damage == "bad block" else set()
    await laptop.service.back_up(volume)
    packs = laptop.store.names("/pack-")
    volume.fill(4)
    backup = await laptop.service.back_up(volume)
    if damage == "changed":
        laptop.store.flip(packs[0], 20)
    elif damage == "missing":
        del laptop.store.objects[packs[0]]
    with pytest.raises(Corruption, match="add --partial"):
        await laptop.export(backup.id)
    assert not await laptop.export(backup.id, partial=True)
    assert laptop.has_pieces(volume.pieces() | {3: bytes(PIECE_BYTES)})
    assert f"bytes {3 * PIECE_BYTES}-" in laptop.warnings[-1]


def fail_downloads(laptop: Laptop, monkeypatch: pytest.MonkeyPatch, names: list[str], error: Exception) -> None:
    """Make the bucket raise an error for some objects, which it still lists."""
    get = laptop.store.get

    async def get_or_fail(name: str, offset: int, length: int) -> Any:
        if name in names:
            raise copy.copy(error)
        return await get(name, offset, length)

    monkeypatch.setattr(laptop.store, "get", get_or_fail)


@pytest.mark.parametrize("archived", ["data of a volume", "data of files", "list of files"])
async def test_archived_object_is_reported_with_its_remedy(
    laptop: Laptop, monkeypatch: pytest.MonkeyPatch, archived: str
) -> None:
    if archived == "data of a volume":
        backup = (await laptop.service.back_up(filled(1, 3000))).id
    else:
        backup = await laptop.back_up_tree([TOP, *file_with(1, b"a", 1, {0: b"a"}), *file_with(2, b"b", 1, {0: b"b"})])
    refusal = Corruption("the server refuses (InvalidObjectState)", todo="Check the object's storage class")
    fail_downloads(laptop, monkeypatch, laptop.store.names("/list-" if "list" in archived else "/pack-"), refusal)
    with pytest.raises(Corruption, match=r"InvalidObjectState.*storage class"):
        await laptop.export(backup)
    if "data" in archived:
        assert not await laptop.export(backup, partial=True)
        assert len([line for line in laptop.warnings if "InvalidObjectState" in line and "storage class" in line]) == 1


@pytest.mark.slow
async def test_partial_export_ends_although_a_listed_object_is_never_returned(
    laptop: Laptop, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = filled(3)
    await laptop.service.back_up(volume)
    packs = laptop.store.names("/pack-")
    volume.fill(4)
    backup = await laptop.service.back_up(volume)
    fail_downloads(laptop, monkeypatch, packs, NotFound("there is no such object"))
    assert not await laptop.export(backup.id, partial=True)
    assert laptop.has_pieces(volume.pieces() | {3: bytes(PIECE_BYTES)})


# ---- Tar files

FILES: dict[bytes, tuple[int, dict[int, bytes]]] = {
    b"empty": (0, {}),
    b"dense": (600 * KiB + 1, {0: os.urandom(600 * KiB + 1)}),
    b"hole": (MiB, {}),
    b"sparse": (3 * MiB + 7, {1: b"a", 700: b"b", 70_001: os.urandom(9000), 2 * MiB: b"c"}),
    b"ends with data": (MiB + 3, {MiB: b"end"}),
    b"truncated": (10, {0: b"x" * 5000, MiB: b"y"}),
    b"not-utf-8-\xff\n": (1, {0: b"n"}),
    b"long-\xfe" + b"l" * 200: (2, {0: b"lo"}),
    b"-\xc3\xa4" + b"s" * 200: (MiB, {9000: b"s"}),
}
XATTRS = {"user.a=b%3D": b"\0\xff\n", "user.empty": b"", "user.z": b"z" * 82}


def sample_tree() -> list[TreeItem]:
    """Return a tree in the order of a backup: breadth first, with the extended attributes after their batch."""
    items: list[TreeItem] = [TOP, inode(1, b"a", stat.S_IFDIR), inode(2, b"b", stat.S_IFDIR, mode=stat.S_IFDIR | 0o500)]
    for index, (name, (size, ranges)) in enumerate(FILES.items(), 3):
        items += file_with(index, name, size, ranges)
    items += [TreeXattr(index, name.encode(), value) for index in (1, 6) for name, value in XATTRS.items()]
    return [
        *items,
        TreeLink(6, 1, b"link"),
        inode(12, b"symlink", stat.S_IFLNK, parent=1, target=b"/" + b"t" * 300),
        inode(13, b"fifo", stat.S_IFIFO, parent=2, mtime=-1_500_000_000),
        inode(14, b"socket", stat.S_IFSOCK, parent=2),
    ]


@pytest.mark.medium
async def test_gnu_tar_extracts_the_tree(laptop: Laptop, tmp_path: Path) -> None:
    assert await laptop.export(await laptop.back_up_tree(sample_tree()))
    (top := tmp_path / "extracted").mkdir()
    subprocess.run(["tar", "--xattrs", "--xattrs-include=*", "-xpf", laptop.file, "-C", top], check=True)
    assert set(os.listdir(bytes(top))) == {b"a", b"b", *FILES} and os.listdir(top / "b") == ["fifo"]
    for name, (size, ranges) in FILES.items():
        assert (top / os.fsdecode(name)).read_bytes() == content_of(size, ranges), name
    for path in (top / "a", top / "sparse"):
        assert {name: os.getxattr(path, name) for name in os.listxattr(path) if name.startswith("user.")} == XATTRS
    assert {path.lstat().st_mtime_ns for path in (top, top / "b", top / "a", *(top / "a").iterdir())} == {TOP.mtime}
    assert (top / "b/fifo").stat().st_mtime_ns == -1_500_000_000 and (top / "b").stat().st_mode & 0o777 == 0o500
    assert (top / "a/link").samefile(top / "sparse") and os.readlink(top / "a/symlink") == "/" + "t" * 300
    assert (top / "sparse").stat().st_blocks * 512 < 64 * KiB and laptop.file.stat().st_size < MiB
    assert laptop.warnings == ["left out 1 sockets, which a tar file cannot hold"]


async def test_python_reads_contents_owners_and_devices(laptop: Laptop) -> None:
    device = inode(15, b"device", stat.S_IFBLK, uid=2**32 - 2, gid=2**21, device=os.makedev(259, 70_000))
    await laptop.export(await laptop.back_up_tree([*sample_tree(), device, inode(16, b"huge", size=TiB)]))
    with tarfile.open(laptop.file) as archive:
        for name, (size, ranges) in FILES.items():
            # The first name of this file in the archive is the one in the directory.
            member = archive.getmember("./" + os.fsdecode(b"a/link" if name == b"sparse" else name))
            assert archive.extractfile(member).read() == content_of(size, ranges), name
        member = archive.getmember("./device")
        assert (member.uid, member.gid, member.devmajor, member.devminor) == (2**32 - 2, 2**21, 259, 70_000)
        assert archive.getmember("./huge").size == TiB


@pytest.mark.medium
@pytest.mark.parametrize("size", [9 * GiB, 20 * GiB], ids=["dense", "sparse"])
def test_member_can_have_more_than_8_gib_of_data(tmp_path: Path, size: int) -> None:
    planner = tar_format.RegionPlanner(size)
    planner.add(0, 9 * GiB)
    header = tar_format.encode_member(b"./large", inode(1, b"", size=size), [], planner.finish())
    following = tar_format.encode_member(b"./next", inode(2, b""), [], tar_format.FileContent())
    with output_file.create(path := tmp_path / "large.tar") as output:
        output.write(0, header)
        output.write(len(header) + 9 * GiB, following)
        output.set_size(len(header) + 9 * GiB + len(following) + tar_format.END_BYTES)
    with tarfile.open(path) as archive:
        assert [(each.name, each.size) for each in archive] == [("./large", size), ("./next", 0)]
    assert subprocess.check_output(["tar", "-tf", path]).split() == [b"./large", b"./next"]


SYMLINK = inode(1, b"a", stat.S_IFLNK, target=b"/etc")


@pytest.mark.parametrize(
    "items",
    [
        *([inode(1, name)] for name in (b"..", b".", b"", b"/etc/passwd", b"a/../../b", b"..\0")),
        [SYMLINK, inode(2, b"passwd", parent=1)],
        [SYMLINK, inode(2, b"a", stat.S_IFDIR), inode(3, b"passwd", parent=2)],
        [SYMLINK, TreeLink(1, 0, b"..")],
        [inode(1, b"a", stat.S_IFDIR), TreeLink(1, 1, b"loop")],
        [inode(1, b"a", 0o030000)],
        [SYMLINK, TreeSlice(1, 1, Slice(0, 1, data=b"x"))],
        [inode(1, b"a", size=1), inode(2, b"b"), TreeSlice(1, 1, Slice(0, 1, data=b"x"))],
    ],
)
async def test_forged_tree_is_refused(laptop: Laptop, items: list[TreeItem]) -> None:
    backup = await laptop.back_up_tree([TOP, *items])
    with pytest.raises(Corruption, match="cannot use the backup"):
        await laptop.export(backup, partial=True)


async def test_endless_path_is_left_out_only_on_request(laptop: Laptop) -> None:
    nested = [inode(index, b"d" * 255, stat.S_IFDIR, parent=index - 1) for index in range(1, 200)]
    files = [*file_with(200, b"deep", 1, {0: b"d"}, parent=199), *file_with(201, b"top", 1, {0: b"t"})]
    backup = await laptop.back_up_tree([TOP, *nested, *files])
    with pytest.raises(Corruption, match="add --partial"):
        await laptop.export(backup)
    assert not await laptop.export(backup, partial=True) and len(laptop.warnings) == 1
    with tarfile.open(laptop.file) as archive:
        assert len(archive.getnames()) == 129 and archive.extractfile("./top").read() == b"t"


async def test_partial_export_names_the_damaged_file_and_keeps_the_others(laptop: Laptop) -> None:
    lost, kept = os.urandom(PIECE_BYTES), os.urandom(PIECE_BYTES)
    files = [*file_with(1, b"lost", len(lost), {0: lost}), *file_with(2, b"kept", len(kept), {0: kept})]
    backup = await laptop.back_up_tree([TOP, *files])
    (pack,) = laptop.store.names("/pack-")
    laptop.store.flip(pack, 20)
    with pytest.raises(Corruption, match=pack):
        await laptop.export(backup)
    assert not await laptop.export(backup, partial=True)
    with tarfile.open(laptop.file) as archive:
        assert [archive.extractfile(name).read() for name in ("./lost", "./kept")] == [bytes(PIECE_BYTES), kept]
    assert laptop.warnings == [f"./lost has zeros for lost data: s3://bucket/{pack}"]


# ---- The file


@pytest.mark.parametrize("has_links", [True, False])
def test_file_never_replaces_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "no hard links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    with pytest.raises(AlreadyExists), output_file.create(tmp_path / "late"):
        (tmp_path / "late").write_text("mine")
    (tmp_path / "dangling").symlink_to("nowhere")
    with pytest.raises(AlreadyExists), output_file.create(tmp_path / "dangling"):
        pytest.fail("nothing should be downloaded")
    with output_file.create(tmp_path / "new"):
        pass
    assert (tmp_path / "late").read_text() == "mine" and sorted(os.listdir(tmp_path)) == ["dangling", "late", "new"]


def test_unfinished_file_has_no_signature_and_is_removed_when_the_disk_is_full(tmp_path: Path) -> None:
    with pytest.raises(NoSpace), output_file.create(tmp_path / "image") as output:
        output.write(0, b"x" * 5000)
        (unfinished,) = tmp_path.iterdir()
        assert unfinished.suffix == ".incomplete" and unfinished.read_bytes() == bytes(4096) + b"x" * 904
        raise OSError(errno.ENOSPC, "No space left on device")
    assert not os.listdir(tmp_path)


def test_unfinished_file_is_removed_although_closing_it_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A network file system reports a full disk once more when the file is closed."""
    close = os.close

    def close_and_fail(descriptor: int) -> None:
        close(descriptor)
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch, pytest.raises(NoSpace), output_file.create(tmp_path / "image"):
        patch.setattr(os, "close", close_and_fail)
        raise OSError(errno.ENOSPC, "No space left on device")
    assert not os.listdir(tmp_path)


# ---- Choosing a backup


def header(volume: int, time: int, claim: str = "shop/data") -> BackupHeader:
    backup_id = format.make_id(os.urandom(8), "cluster", volume, 0)
    labels = {CLAIM_LABEL: claim}
    return BackupHeader(id=backup_id, name=f"at-{time}", volume_path=f"/v{volume}", created_ms=time, labels=labels)


def listing(headers: Iterable[BackupHeader], *unreadable: BackupHeader) -> selection.Listing:
    return selection.Listing(list(headers), {each.id: Corruption("damaged") for each in unreadable})


def test_name_means_the_newest_backup_unless_that_is_in_doubt() -> None:
    old, new, other = header(1, 10), header(1, 20), header(2, 30, "shop/other")
    found = listing([new, old, other], header(3, 40))
    assert [selection.choose(found, name, NOW_MS) for name in ("shop/data", "/v1", "/v1@at-10")] == [new, new, old]
    with pytest.raises(NotFound):
        selection.choose(found, "shop/dat", NOW_MS)
    with pytest.raises(NotFound):
        selection.choose(listing([replace(old, labels={})]), "/", NOW_MS)
    with pytest.raises(FailedPrecondition, match="2 different volumes"):
        selection.choose(listing([old, header(3, 40)]), "shop/data", NOW_MS)
    with pytest.raises(FailedPrecondition, match="unreadable"):
        selection.choose(listing([old], new), "shop/data", NOW_MS)


def test_name_does_not_mean_a_backup_that_is_dated_in_the_future() -> None:
    future = header(1, NOW_MS + 365 * 86_400_000)
    found = listing([future, header(1, NOW_MS)])
    with pytest.raises(FailedPrecondition, match=r"dated in the future.*give the ID"):
        selection.choose(found, "shop/data", NOW_MS)
    assert selection.choose(found, f"/v1@{future.name}", NOW_MS) == future


async def test_name_does_not_mean_an_older_backup_while_one_has_vanished(laptop: Laptop) -> None:
    volume = filled(1)
    older = await laptop.service.back_up(volume)
    newest = await laptop.service.back_up(volume)
    repository = Repository(laptop.store, 60, Sealer(KEYRING))
    await repository.report_vanished(await repository.read_header(newest.id))
    index = laptop.store.objects.pop(f"index/{newest.id}")
    name = (await repository.read_header(older.id)).volume_path
    with pytest.raises(FailedPrecondition, match="cannot choose the newest backup"):
        await laptop.export(name)
    assert "has vanished" in laptop.warnings[-1] and newest.id in laptop.warnings[-1]
    laptop.store.objects[f"index/{newest.id}"] = index
    assert await laptop.export(name)


async def test_name_does_not_mean_an_earlier_volume_while_the_only_backup_of_another_has_vanished(
    laptop: Laptop,
) -> None:
    repository = Repository(laptop.store, 60, Sealer(KEYRING))
    earlier = await repository.read_header((await laptop.service.back_up(filled(1))).id)
    await repository.report_vanished(replace(header(99, earlier.created_ms + 1), volume_path=earlier.volume_path))
    with pytest.raises(FailedPrecondition, match="2 different volumes"):
        await laptop.export(earlier.volume_path)


async def test_unreadable_backups_are_reported_and_hide_no_others(laptop: Laptop) -> None:
    bucket = Bucket(laptop.store, Sealer(KEYRING), laptop.warnings.append)
    with pytest.raises(NotFound, match="no backups"):
        await bucket.list_backups(lambda done, total: None)
    backup = await laptop.service.back_up(filled(1))
    for reference in (backup.id, "shop/data"):
        with pytest.raises(WrongKey, match=r"'k1'.*a copy of the keyring"):
            await laptop.export(reference, sealer=FOREIGN_SEALER)
    laptop.store.objects |= {f"index/{name}": b"junk" for name in (header(2, 1).id, header(3, 1).id, "../\x1b[2J")}
    found = await bucket.list_backups(lambda done, total: None)
    assert [each.id for each in found.headers] == [backup.id]
    assert len(laptop.warnings) == 2 and "2 unreadable backups" in laptop.warnings[0]
