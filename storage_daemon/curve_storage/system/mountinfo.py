"""Read the kernel's mount table from /proc/PID/mountinfo, whose format is described in proc(5)."""

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_ESCAPE = re.compile(r"\\([0-7]{3})")


@dataclass(frozen=True, slots=True)
class Mount:
    """One entry of the mount table.

    Attributes:
        device: The (major, minor) numbers that files in this mount have in `st_dev`.
        root: The directory of the file system that is mounted.
        target: The mount point.
        filesystem: The file system type.
        source: The source argument that was passed to mount(2).
        options: The options of this mount.
        super_options: The options of the file system's superblock.
    """

    device: tuple[int, int]
    root: str
    target: Path
    filesystem: str
    source: str
    options: frozenset[str]
    super_options: frozenset[str]

    @property
    def read_only(self) -> bool:
        return "ro" in self.options or "ro" in self.super_options

    @property
    def device_number(self) -> int:
        """The device number as a single integer, comparable with `st_dev`."""
        return os.makedev(*self.device)


def parse(text: str) -> list[Mount]:
    """Parse the contents of a mountinfo file, skipping malformed lines.

    The result is in the kernel's order, in which a later mount hides an earlier one on the same target.
    """
    entries = []
    for line in text.splitlines():
        left, separator, right = line.partition(" - ")
        fields = left.split(" ")
        tail = right.split(" ")
        if not separator or len(fields) < 6 or len(tail) < 3:
            continue
        _mount_id, _parent_id, device, root, target, options = fields[:6]
        filesystem, source, super_options = tail[:3]
        major, _, minor = device.partition(":")
        if not (major.isdecimal() and minor.isdecimal()):
            continue
        entries.append(
            Mount(
                device=(int(major), int(minor)),
                root=_unescape(root),
                target=Path(_unescape(target)),
                filesystem=filesystem,
                source=_unescape(source),
                options=frozenset(options.split(",")),
                super_options=frozenset(super_options.split(",")),
            )
        )
    return entries


def mounts(process: int | str = "self") -> list[Mount]:
    """Return the mounts in the mount namespace of `process`. Raise OSError if the process has exited."""
    return parse(Path(f"/proc/{process}/mountinfo").read_text(errors="surrogateescape"))


def find_process_with(source: str) -> int | None:
    """Return the ID of a process whose mount namespace has a mount with this source, or None if none is visible."""
    checked: set[str] = set()
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdecimal()):
        # The process may have exited.
        with suppress(OSError):
            namespace = os.readlink(f"/proc/{pid}/ns/mnt")
            if namespace not in checked and any(each.source == source for each in mounts(pid)):
                return pid
            checked.add(namespace)
    return None


def find_topmost(target: str | Path, table: Iterable[Mount]) -> Mount | None:
    """Return the topmost mount in `table` whose mount point is exactly `target`, or None."""
    mount_point = Path(os.path.normpath(target))
    topmost = None
    for mount in table:
        if mount.target == mount_point:
            topmost = mount
    return topmost


def _unescape(text: str) -> str:
    """Decode the octal escapes that the kernel uses for space, tab, newline and backslash."""
    return _ESCAPE.sub(lambda match: chr(int(match.group(1), 8)), text)
