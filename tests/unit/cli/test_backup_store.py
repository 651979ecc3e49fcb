"""Tests for backup retention."""

from __future__ import annotations

from pathlib import Path

import pytest

from curve_storage.cli.backup_store import BackupLocation, backup_name
from curve_storage.errors import CurveError

OLD, FIRST, SECOND, FUTURE = (backup_name("c-1", wall) for wall in (0, 60, 61, 10**9))


def left(directory: Path) -> set[str]:
    return {each.name for each in directory.iterdir()}


@pytest.mark.parametrize(("keep", "stay"), [(0, {OLD, FUTURE}), (1, set()), (2, {FUTURE})])
async def test_new_backup_is_kept_despite_clock_skew(tmp_path: Path, keep: int, stay: set[str]) -> None:
    others = {"notes", backup_name("c-2", 0)}
    for name in (OLD, FUTURE, *others):
        (tmp_path / name).touch()
    async with BackupLocation(str(tmp_path), {}).pruned(FIRST, keep):
        (tmp_path / FIRST).touch()
    assert left(tmp_path) == {FIRST, *stay, *others}


async def test_concurrent_backups_do_not_remove_each_other(tmp_path: Path) -> None:
    place = BackupLocation(str(tmp_path), {})
    (tmp_path / OLD).touch()
    async with place.pruned(FIRST, 1), place.pruned(SECOND, 1):
        (tmp_path / FIRST).touch()
        (tmp_path / SECOND).touch()
    assert left(tmp_path) == {FIRST, SECOND}


async def test_failed_backup_does_not_prune_older_backups(tmp_path: Path) -> None:
    (tmp_path / OLD).touch()
    with pytest.raises(CurveError):
        async with BackupLocation(str(tmp_path), {}).pruned(FIRST, 1):
            raise CurveError("full")
    assert left(tmp_path) == {OLD}
