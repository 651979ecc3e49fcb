"""Read the byte and inode usage of a mount in a subprocess, so that a hung mount never blocks the plugin."""

from curve_csi.host.commands import run
from curve_csi.proto import csi_pb2 as csi
from curve_storage.errors import Internal


async def usage_of(path: str, deadline: float) -> list[csi.VolumeUsage]:
    """Return the usage at `path`. Raises DeadlineExceeded if the file system does not respond in `deadline` seconds."""
    result = await run(["stat", "-f", "-c", "%S %b %f %a %c %d"], path, deadline=deadline)
    return parse(result.out, path)


def parse(text: str, path: str) -> list[csi.VolumeUsage]:
    """Parse the output of `stat -f`: block size, total, free and available blocks, and total and free inodes."""
    try:
        size, blocks, free, available, inodes, free_inodes = (int(word) for word in text.split())
    except ValueError as error:
        raise Internal(
            f"cannot parse the output of stat: {text.strip()!r}", where=path, todo="Report this as a bug"
        ) from error
    return [
        csi.VolumeUsage(
            unit=csi.VolumeUsage.BYTES, total=size * blocks, available=size * available, used=size * (blocks - free)
        ),
        csi.VolumeUsage(unit=csi.VolumeUsage.INODES, total=inodes, available=free_inodes, used=inodes - free_inodes),
    ]
