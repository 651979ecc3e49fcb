"""The copier of `kubectl curve migrate`. The tests that need rsync are skipped without it.

e2e/tests/test_migration.py runs the copier with the rsync of the image.
"""

import errno
import mmap
import os
import random
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from curve_kubectl.migrate import contents, copier
from curve_kubectl.migrate.contents import Contents, Interrupted, list_files
from curve_storage.errors import Corruption, CurveError, NoSpace
from curve_storage.units import MiB
from tests.integration.fs.cluster import until

needs_rsync = pytest.mark.skipif(shutil.which("rsync") is None, reason="needs rsync")
STATE = ".migrate-1"


class Trees:
    """A source with two files of 3 MiB, and its copy."""

    def __init__(self, directory: Path) -> None:
        self.source = directory / "source"
        self.target = directory / "target"
        (self.source / "directory").mkdir(parents=True)
        for name in ("idle", "directory/table"):
            (self.source / name).write_bytes(os.urandom(3 * MiB))
        self.table = self.source / "directory/table"
        shutil.copytree(self.source, self.target)
        is_local = copier._file_system_of(self.source) in copier._LOCAL_FILE_SYSTEMS
        self.contents = Contents(self.source, self.target, is_local=is_local)

    def await_next_time(self) -> None:
        """Wait until the clock of the file system has advanced, which a live pass does by pausing."""
        clock = self.source.with_name("clock")
        clock.touch()
        before = clock.stat().st_ctime_ns
        until(lambda: clock.touch() or clock.stat().st_ctime_ns > before, 10)

    def update(self, *, is_live: bool = True) -> int:
        """Update the copy, and return how many bytes of the source were read."""
        files = {path: version for path, version, _ in list_files(self.source, is_live=is_live)}
        self.await_next_time()
        before = self.contents.bytes_read
        self.contents.update(files, lambda _: None, is_live=is_live)
        return self.contents.bytes_read - before

    def assert_equal(self) -> None:
        assert describe(self.target) == describe(self.source)


def describe(root: Path) -> dict[str, object]:
    files = {path: root / path for path, _, _ in list_files(root, is_live=False)}
    return {
        name: (hash(path.read_bytes()), path.stat().st_mtime_ns, path.stat().st_nlink) for name, path in files.items()
    }


def overwrite(path: Path, offset: int, data: bytes) -> None:
    """Change a file, and set its mtime back."""
    status = path.stat()
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.fixture
def trees(tmp_path: Path) -> Trees:
    return Trees(tmp_path)


def test_copy_with_the_right_size_and_time_is_compared_and_repaired(trees: Trees) -> None:
    (trees.source / "link").symlink_to("/missing")
    # Opening this would block.
    os.mkfifo(trees.source / "pipe")
    overwrite(trees.target / "idle", 3 * MiB - 2, b"xy")
    assert trees.update(is_live=False) == 6 * MiB
    trees.assert_equal()


def test_only_a_changed_file_is_read_although_its_size_and_mtime_are_the_same(trees: Trees) -> None:
    trees.update()
    overwrite(trees.table, MiB, b"change")
    assert (trees.update(), trees.update()) == (3 * MiB, 0)
    trees.assert_equal()


def test_last_pass_reads_all_files_if_other_nodes_can_write_to_them(trees: Trees) -> None:
    trees.contents = Contents(trees.source, trees.target, is_local=False)
    assert (trees.update(), trees.update(), trees.update(is_live=False)) == (6 * MiB, 0, 6 * MiB)


def test_last_pass_reads_only_the_file_that_was_open_for_writing(trees: Trees) -> None:
    if copier._file_system_of(trees.source) not in copier._LOCAL_FILE_SYSTEMS:
        pytest.skip("needs a temporary directory on ext4, XFS or Btrfs")
    with trees.table.open("r+b"), (trees.source / "idle").open("rb"):
        trees.update()
    assert trees.update(is_live=False) == 3 * MiB


def test_write_whose_data_arrives_long_after_its_ctime_is_copied(trees: Trees) -> None:
    with trees.table.open("r+b", 0) as file:
        trees.update()
        files = {path: version for path, version, _ in list_files(trees.source, is_live=True)}
        file.write(b"late")
    # The last pass sees the versions from before the data has arrived.
    trees.contents.update(files, lambda _: None, is_live=False)
    assert (trees.target / "directory/table").read_bytes() == trees.table.read_bytes()


@pytest.mark.parametrize("is_mapped_before", [True, False])
def test_write_to_a_mapped_page_that_was_already_dirty_is_copied(trees: Trees, is_mapped_before: bool) -> None:
    def map_table() -> mmap.mmap:
        with trees.table.open("r+b") as file:
            return mmap.mmap(file.fileno(), 0)

    mapped = map_table()
    mapped[:5] = b"first"
    if not is_mapped_before:
        mapped.close()
    trees.update()
    with mapped if is_mapped_before else map_table() as mapped:
        assert mapped[:5] == b"first"
        mapped[:5] = b"later"
    trees.update(is_live=False)
    trees.assert_equal()


def test_data_that_returns_after_a_truncation_is_copied_again(trees: Trees) -> None:
    data = trees.table.read_bytes()
    for size in (3 * MiB, MiB + 5, 3 * MiB):
        trees.table.write_bytes(data[:size])
        trees.update()
        trees.assert_equal()


def test_interrupted_update_is_not_trusted(trees: Trees) -> None:
    def interrupt(_: int) -> None:
        if (trees.target / "directory/table").read_bytes() != data:
            raise Interrupted

    data = trees.table.read_bytes()
    trees.update()
    overwrite(trees.table, 0, b"change")
    files = {path: version for path, version, _ in list_files(trees.source, is_live=True)}
    with pytest.raises(Interrupted):
        trees.contents.update(files, interrupt, is_live=True)
    overwrite(trees.table, 0, data[:6])
    trees.update()
    trees.assert_equal()


def test_holes_remain_in_a_file_that_grows(trees: Trees) -> None:
    trees.update()
    for offset in range(4 * MiB, 12 * MiB, MiB):
        overwrite(trees.table, offset, b"x")
    trees.update()
    trees.assert_equal()
    assert (trees.target / "directory/table").stat().st_blocks * 512 < 4 * MiB


def test_write_that_the_target_loses_is_reported(trees: Trees, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contents, "_write_differences", lambda *_: None)
    overwrite(trees.table, 0, b"change")
    with pytest.raises(Corruption, match="directory/table"):
        trees.update()


@needs_rsync
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 12))])
def test_last_pass_catches_up_with_any_changes_between_live_passes(trees: Trees, seed: int) -> None:
    chance = random.Random(seed)
    names = [trees.source / each for each in ("a", "b", "c", "directory", "directory/a", "directory/table", "c/a")]
    changes = [
        lambda one, _: one.write_bytes(chance.randbytes(chance.choice((0, 9, MiB + 1)))),
        lambda one, _: one.write_bytes(chance.randbytes(9)),
        lambda one, _: overwrite(one, 0, chance.randbytes(4)),
        lambda one, other: one.rename(other),
        lambda one, other: os.link(one, other, follow_symlinks=False),
        lambda one, _: (shutil.copy2(one, trees.source / "new"), (trees.source / "new").rename(one)),
        lambda one, other: one.symlink_to(other),
        lambda one, _: one.unlink(),
        lambda one, _: one.mkdir(),
        lambda one, _: shutil.rmtree(one),
        lambda one, _: os.setxattr(one, "user.note", chance.randbytes(2)),
    ]
    for _ in range(4):
        copy = copier.TreeCopy(trees.source, trees.target, STATE, trust_versions=True)
        checks = count(chance.choice((-1000, -1000, -chance.randrange(30))))
        with suppress(Interrupted):
            copy.make_live_pass(lambda checks=checks: next(checks) >= 0, 0)
        copy.save()
        trees.await_next_time()
        for _ in range(40):
            with suppress(OSError):
                chance.choice(changes)(*chance.sample(names, 2))
    copier.copy_tree(trees.source, trees.target, STATE, trust_versions=True)
    trees.assert_equal()


def test_only_a_live_pass_tolerates_a_file_that_replaces_a_directory_under_rsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(error: str, *, is_live: bool) -> None:
        script = f"echo 'rsync: [sender] {error}: Permission denied (13)'; exit 23"
        monkeypatch.setattr(copier, "_RSYNC", ("sh", "-c", script))
        list(copier._run_rsync(tmp_path, tmp_path, is_live=is_live))

    replaced = "get_acl: sys_acl_get_file(./a, ACL_TYPE_DEFAULT)"
    run(replaced, is_live=True)
    with pytest.raises(CurveError, match="get_acl"):
        run(replaced, is_live=False)
    with pytest.raises(CurveError, match="opendir"):
        run('opendir "/source/a" failed', is_live=True)


@needs_rsync
def test_last_pass_fails_if_the_source_still_changes(trees: Trees, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "verify_metadata", lambda *_: trees.table.write_bytes(b"late"))
    with pytest.raises(Corruption, match="changed during the last pass"):
        copier.copy_tree(trees.source, trees.target, STATE)


@pytest.mark.parametrize(
    ("is_complete", "is_trusted", "read"), [(True, True, 3 * MiB), (False, True, 6 * MiB), (True, False, 6 * MiB)]
)
def test_saved_state_spares_the_next_pod_the_unchanged_files_but_only_once(
    trees: Trees, is_complete: bool, is_trusted: bool, read: int
) -> None:
    if copier._file_system_of(trees.source) not in copier._LOCAL_FILE_SYSTEMS:
        pytest.skip("needs a temporary directory on ext4, XFS or Btrfs")
    for root in (trees.source, trees.target):
        (root / os.fsdecode(b"odd\n\xff")).touch()
    state = trees.target / STATE
    trees.update()
    trees.contents.save(state)
    if not is_complete:
        os.truncate(state, state.stat().st_size - 1)
    overwrite(trees.table, MiB, b"change")
    trees.contents = Contents(trees.source, trees.target, is_local=True)
    assert [trees.contents.load(state, trust_versions=is_trusted) for _ in range(2)] == [is_complete, False]
    assert trees.update(is_live=False) == read
    trees.assert_equal()


@pytest.mark.parametrize("is_mount_dead", [False, True])
def test_write_whose_ctime_is_lost_with_the_device_is_copied(
    trees: Trees, monkeypatch: pytest.MonkeyPatch, is_mount_dead: bool
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EIO, "the device is lost")

    state = trees.target / STATE
    trees.update()
    files = {path: version for path, version, _ in list_files(trees.source, is_live=True)}
    if is_mount_dead:
        # Such a mount does not see what the application writes through a newer one.
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail)
            trees.contents.save(state)
    overwrite(trees.table, 0, b"commit")
    if not is_mount_dead:
        trees.contents.save(state)
    last_pass = Contents(trees.source, trees.target, is_local=True)
    last_pass.load(state, trust_versions=True)
    # After `fdatasync` and a crash, ext4 and XFS have the new data with the old version.
    last_pass.update(files, lambda _: None, is_live=False)
    trees.assert_equal()


def test_another_device_number_of_the_source_is_no_change(trees: Trees) -> None:
    trees.update()
    files = {path: version._replace(device=1) for path, version, _ in list_files(trees.source, is_live=True)}
    trees.contents.update(files, lambda _: pytest.fail("a file is read again"), is_live=True)


def test_directory_without_files_is_refused_if_it_may_be_on_the_wrong_node(tmp_path: Path) -> None:
    (tmp_path / "source/subpath").mkdir(parents=True)
    command = [sys.executable, "-m", copier.__name__, tmp_path / "source", tmp_path / "target", "--require-files"]
    done = subprocess.run([*command, f"--state={STATE}"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "another --node" in done.stdout.splitlines()[-1]


def test_device_that_is_too_small_is_not_written(tmp_path: Path) -> None:
    source = tmp_path / "source"
    target = tmp_path / "target"
    source.write_bytes(b"ab")
    target.write_bytes(b"x")
    with pytest.raises(NoSpace, match="larger --size"):
        copier.copy_device(source, target)
    assert target.read_bytes() == b"x"
