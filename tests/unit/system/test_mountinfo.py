"""Test parsing /proc/<pid>/mountinfo: fields, escapes, hidden mounts, and agreement with stat(2)."""

import os
from pathlib import Path

from curve_storage.system.mountinfo import find_topmost, mounts, parse

TEXT = (
    "36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw,errors=continue\n"
    "40 36 0:55 / /var/lib/a\\040b/mount ro,nosuid shared:7 master:2 - fuse.curve curve:12 rw\n"
    "broken line\n"
    "41 36 0:56 / /mnt2 rw - cgroup cgroup ro,cpu,cpuacct\n"
    "42 36 x:y / /mnt3 rw - ext4 /dev/sda rw\n"
)


def test_mountinfo_fields_are_parsed() -> None:
    first, second, third = parse(TEXT)
    assert (first.device, first.root, first.target) == ((98, 0), "/mnt1", Path("/mnt2"))
    assert (first.filesystem, first.source, first.read_only) == ("ext3", "/dev/root", False)
    assert first.options == {"rw", "noatime"} and first.super_options == {"rw", "errors=continue"}
    assert second.target == Path("/var/lib/a b/mount") and second.source == "curve:12"
    assert second.read_only, "the mount's own options make it read-only"
    assert third.read_only and "cpuacct" in third.super_options, "the superblock's options make it read-only"


def test_the_last_mount_of_a_target_is_the_visible_one() -> None:
    table = parse(TEXT)
    assert find_topmost("/mnt2/", table) == table[2]
    assert find_topmost("/mnt1", table) is None


def test_non_utf8_bytes_in_mountinfo_are_preserved() -> None:
    name = os.fsdecode(b"/mnt/\xff")
    (mount,) = parse(f"1 2 0:1 / {name} rw - tmpfs tmpfs rw\n")
    assert os.fsencode(mount.target) == b"/mnt/\xff"


def test_device_numbers_match_stat() -> None:
    root = find_topmost("/", mounts())
    assert root is not None and root.device_number == os.stat("/").st_dev
    assert find_topmost("/", mounts(os.getpid())) == root
