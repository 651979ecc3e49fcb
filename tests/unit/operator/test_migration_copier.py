"""The parts of the copier of `kubectl curve migrate` that need no rsync. e2e/tests/test_migration.py has the others."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from curve_kubectl.migrate import copier
from curve_storage.errors import Corruption, NoSpace
from curve_storage.units import MiB


def test_verification_truncates_exactly_the_copies_that_differ(tmp_path: Path) -> None:
    source = tmp_path / "source"
    target = tmp_path / "target"
    (source / "directory").mkdir(parents=True)
    for name in ("good", "directory/bad"):
        (source / name).write_bytes(bytes(2 * MiB))
    (source / "link").symlink_to("/missing")
    shutil.copytree(source, target, symlinks=True)
    # Opening this would block.
    os.mkfifo(source / "pipe")
    copier.verify_contents(source, target, 4 * MiB)

    (target / "directory/bad").write_bytes(bytes(2 * MiB - 1) + b"x")
    with pytest.raises(Corruption, match=r"1 file\(s\) differ from their copies, such as 'directory/bad'"):
        copier.verify_contents(source, target, 4 * MiB)
    assert [(target / name).stat().st_size for name in ("good", "directory/bad")] == [2 * MiB, 0]


def test_directory_without_files_is_refused_if_it_may_be_on_the_wrong_node(tmp_path: Path) -> None:
    (tmp_path / "source/subpath").mkdir(parents=True)
    command = [sys.executable, "-m", copier.__name__, tmp_path / "source", tmp_path / "target", "--require-files"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "another --node" in done.stdout.splitlines()[-1]


def test_device_that_is_too_small_is_not_written(tmp_path: Path) -> None:
    source = tmp_path / "source"
    target = tmp_path / "target"
    source.write_bytes(b"ab")
    target.write_bytes(b"x")
    with pytest.raises(NoSpace, match="larger --size"):
        copier.copy_device(source, target)
    assert target.read_bytes() == b"x"
