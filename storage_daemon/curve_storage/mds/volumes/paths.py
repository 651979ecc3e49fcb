"""Validate volume paths, snapshot names and sizes. Paths name volumes in the MDS's own directory tree."""

from curve_storage.errors import InvalidArgument
from curve_storage.mds.config import MdsConfig
from curve_storage.units import format_quantity, format_size

MAX_NAME = 255
MAX_PATH = 4096
TRASH_NAME = "Trash"


def split(path: str) -> list[str]:
    """Split an absolute path into its components; "/" has none. Raise InvalidArgument if the path is not valid."""

    def bad(why: str) -> InvalidArgument:
        return InvalidArgument(
            f"{path[:80]!r} is not a valid volume path: {why}", todo="Use a path such as /team/volume"
        )

    if not path.startswith("/"):
        raise bad("the path must start with /")
    if len(path.encode()) > MAX_PATH:
        raise bad(f"the path is longer than {MAX_PATH} bytes")
    names = path.strip("/").split("/") if path.strip("/") else []
    for name in names:
        if not name:
            raise bad("a path component is empty")
        if name in (".", ".."):
            raise bad("'.' and '..' are not allowed")
        if len(name.encode()) > MAX_NAME:
            raise bad(f"a path component is longer than {MAX_NAME} bytes")
        if any(ord(char) < 32 or ord(char) == 127 for char in name):
            raise bad("control characters are not allowed in names")
    return names


def split_new(path: str) -> list[str]:
    """Split the path of a new volume or directory, rejecting the root and the trash."""
    names = split(path)
    if not names:
        raise InvalidArgument(
            "cannot use / as a new path: the root directory always exists", where=path, todo="Give a name: /volume"
        )
    if names[0] == TRASH_NAME:
        raise InvalidArgument(
            f"/{TRASH_NAME} is reserved for deleted volumes", where=path, todo="Choose a path outside of it"
        )
    return names


def check_snapshot_name(name: str) -> None:
    """Raise InvalidArgument unless the name can be used in the form /volume@name."""
    if not 0 < len(name.encode()) <= MAX_NAME or "/" in name or "@" in name or not name.isprintable():
        raise InvalidArgument(
            f"{name[:80]!r} is not a valid snapshot name",
            todo=f"Use 1 to {MAX_NAME} bytes of printable characters other than / and @",
        )


def check_size(size: int, config: MdsConfig, *, where: str) -> None:
    """Raise InvalidArgument if a volume size violates the configured minimum, maximum or granularity."""
    unit = config.volume_granularity
    if size < config.min_volume_size:
        raise InvalidArgument(
            f"a size of {format_size(size)} is below the minimum of {format_size(config.min_volume_size)}",
            where=where,
            todo=f"Ask for {format_quantity(config.min_volume_size)} or more",
        )
    if size > config.max_volume_size:
        raise InvalidArgument(
            f"a size of {format_size(size)} is above the maximum of {format_size(config.max_volume_size)}",
            where=where,
            todo=f"Ask for {format_quantity(config.max_volume_size)} or less",
        )
    if size % unit:
        fitting = -(-size // unit) * unit
        raise InvalidArgument(
            f"a size of {size} bytes is not a multiple of {format_size(unit)}",
            where=where,
            todo=f"Ask for {format_quantity(fitting)}",
        )
