"""File systems on an attached device: probed, made only on a blank one, checked, grown."""

from __future__ import annotations

import re
import struct
import tempfile
from collections.abc import Callable, Sequence

from curve_csi.block import blank_check, mkfs
from curve_csi.block.capabilities import FILESYSTEMS
from curve_csi.block.parameters import mkfs_words
from curve_csi.host import mounts
from curve_csi.host.commands import run
from curve_csi.server.status_codes import GrowsOnlyUnmounted
from curve_storage.errors import AlreadyExists, Corruption, FailedPrecondition, Internal

PROBE_DEADLINE = 30.0
# Checking and growing take as long as the volume is large. So only a tool that has stood still for so many seconds is
# ended.
STANDSTILL = 600.0
SUPERBLOCK = 2048  # it lies within so many bytes, and nothing else of mkfs does, whatever its block size
# Where ext4 says it was mounted last, while it grows unmounted: ended half-way, resize2fs leaves what only a full
# repair mends. The superblock keeps its place when the volume grows once more.
GROWING = "curve-csi: resize2fs has not ended"
LAST_MOUNTED = slice(1024 + 136, 1024 + 200)  # s_last_mounted of struct ext4_super_block, on the device
FEATURES = 1024 + 92  # s_feature_compat, then s_feature_incompat
FAST_COMMIT, NEEDS_RECOVERY = 0x400, 0x4
WIPE = (
    "Use volumeMode Block for it. If nobody needs what is there: attach the volume to a machine and clear all of it "
    "with `blkdiscard` (`wipefs` clears only signatures)"
)


async def probe(device: str, kind: str = "ext4", words: Sequence[str] = (), *, written: bool = True) -> str:
    """The file system's name, '' where one may be made: on a blank device, or when an interrupted mkfs is all there is.

    Raises FailedPrecondition for anything else (a partition table, data without a signature), because formatting it
    could destroy somebody's data, and Unavailable when the device cannot be read. written=False: the volume had no
    space allocated when it was attached, so it is known to be blank where nobody looks. kind, words: what mkfs is
    called for, by which an interrupted one is known.
    """
    if await blank_check.is_blank(device, everywhere=written):
        return ""
    facts = await _signature(device)
    if not facts:
        await blank_check.read_edges(device)  # raises if this is why blkid has found nothing
        facts = await _signature(device)
    if facts.get("USAGE") == "filesystem" and "TYPE" in facts:
        # only xfs says of itself that it was never finished
        unfinished = facts["TYPE"] == "xfs" and blank_check.xfs_in_progress(
            await blank_check.read(device, 0, blank_check.FIRST_LOOK), marked=bool(await blank_check.marked(device))
        )
        return "" if unfinished else facts["TYPE"]
    if not facts and await _is_unfinished(device, kind, words, written):
        return ""
    found = facts.get("TYPE") or facts.get("PTTYPE") or ("an unclear signature" if facts else "data")
    raise FailedPrecondition(f"the device holds {found}, not a file system", where=device, todo=WIPE)


async def _is_unfinished(device: str, kind: str, words: Sequence[str], written: bool) -> bool:
    """Whether what has no signature is all by an interrupted mkfs. Raises Unavailable."""
    sizes = await blank_check.marked(device)
    if not sizes or any((await blank_check.read(device, 0, blank_check.MARK_SIZE))[:SUPERBLOCK]):
        return False
    parts = [part for size in sizes for part in await mkfs.written(kind, words, size)]
    return await blank_check.is_blank(device, everywhere=written, but=parts)


async def _signature(device: str) -> dict[str, str]:
    """What blkid tells of it. Nothing: there is no signature, or it could not be read. A signature that is not the only
    one has no TYPE."""
    result = await run(["blkid", "-p", "-o", "export", device], deadline=PROBE_DEADLINE, ok=(0, 2, 8))
    facts = dict(line.split("=", 1) for line in result.out.splitlines() if "=" in line)
    return {"AMBIVALENT": "1"} if result.code == 8 else facts


async def prepare(
    device: str,
    kind: str,
    options: str,
    *,
    read_only: bool,
    written: bool = True,
    strict: bool = True,
    doing: Callable[[str], None] = lambda step: None,
) -> str:
    """Makes `kind` on a blank device; else checks what is there. Returns the kind that is there then. `written` as for
    `probe`; `doing` is told of steps that can take long. Raises AlreadyExists when another kind is there; strict=False
    takes any that is served."""
    words = mkfs_words(options)
    doing("looking at what the volume holds")
    found = await probe(device, kind, words, written=written)
    if not found:
        if read_only:
            raise FailedPrecondition(
                "the volume is blank and attached read-only", where=device, todo="Write to it first, from one pod"
            )
        doing("making the file system")
        await blank_check.begin(device)
        await run([*mkfs.command(kind, words), device], deadline=STANDSTILL, standstill=True)
        await blank_check.end(device)
        return kind
    if found != kind and (strict or found not in FILESYSTEMS):
        raise AlreadyExists(
            f"the volume holds {found}, but {kind} was asked for", where=device, todo="Ask for the one that is there"
        )
    if read_only:
        return found
    await blank_check.end(device)  # it was interrupted when all but this was done
    if found == "ext4":
        doing("checking the file system")
        if await _replayed(device):
            await _check(device)
    return found


async def _replayed(device: str) -> bool:
    """Has the kernel replay fast commits; whether none are left. The mount is in this container's own TMPDIR, and ends
    with it."""
    if not has_fast_commits(await blank_check.read(device, 0, 4096)):
        return True
    folder = tempfile.mkdtemp(prefix="replay-")
    try:
        await mounts.mount(device, folder, "ext4", [])
    finally:
        await mounts.unmount(folder)
        mounts.remove_folder(folder)
    return not has_fast_commits(await blank_check.read(device, 0, 4096))


def has_fast_commits(start: bytes) -> bool:
    """Whether ext4 with the feature fast_commit was not unmounted; start: its first 4 KiB. Only the kernel may replay
    that journal: e2fsck 1.47.0 leaves a superblock with a wrong checksum, which nothing opens any more. Pure."""
    compatible, incompatible = struct.unpack_from("<II", start, FEATURES)
    return bool(compatible & FAST_COMMIT and incompatible & NEEDS_RECOVERY)


async def _check(device: str) -> None:
    """ext4; after an interrupted growth everything is repaired. Raises Corruption when a person has to decide."""
    interrupted = await growing(device)
    how = ["-f", "-y"] if interrupted else ["-p"]
    result = await run(["e2fsck", *how, device], deadline=STANDSTILL, standstill=True, ok=(0, 1, 2, 4, 8))
    text = (result.out + result.err).strip().splitlines()
    if result.code == 8:  # an operational error: it says nothing of the file system
        raise FailedPrecondition(
            f"e2fsck cannot check the file system: {' / '.join(text[-3:])}",
            where=device,
            todo="See the message; it is tried again",
        )
    if result.code >= 4:
        raise Corruption(
            f"e2fsck cannot repair the file system by itself: {' / '.join(text[-3:])}",
            where=device,
            todo="Attach the volume to a machine, copy it if you can, and repair it with `e2fsck -fy`",
        )
    if interrupted:
        await _note(device, "")


async def growing(device: str) -> bool:
    """Whether ext4 began to grow unmounted and has not ended."""
    return (await blank_check.read(device, 0, 4096))[LAST_MOUNTED].rstrip(b"\0") == GROWING.encode()


async def _note(device: str, text: str) -> None:
    await run(["tune2fs", "-M", text, device], deadline=PROBE_DEADLINE)


async def grow(device: str, target: str, kind: str) -> None:
    """To the device's size, online; a no-op when it has that size already. Raises GrowsOnlyUnmounted where the kernel
    refuses online growth of ext4: it demands CAP_SYS_RESOURCE, which not every node grants."""
    if kind == "ext4":
        result = await run(["resize2fs", device], deadline=STANDSTILL, standstill=True, ok=range(256))
        if result.code != 0 and "Permission denied" in result.err:
            raise GrowsOnlyUnmounted(
                "this node does not grant CAP_SYS_RESOURCE, so ext4 cannot grow while it is mounted",
                where=device,
                todo="Restart the pod: the file system grows when the volume is staged again; xfs grows anywhere",
            )
        if result.code != 0:
            text = (result.err or result.out).strip().splitlines()
            raise Internal(f"resize2fs: {' / '.join(text[-3:])}", where=device, todo="See the message")
    elif kind == "xfs":
        await run(["xfs_growfs", target], deadline=STANDSTILL, standstill=True)


async def grow_unmounted(device: str) -> None:
    """ext4 where it cannot grow while it is mounted; needs no privilege beyond the device. Ended half-way, the next
    `prepare` repairs it."""
    listed = await run(["dumpe2fs", "-h", device], deadline=PROBE_DEADLINE)
    blocks = re.search(r"^Block count:\s+(\d+)$", listed.out, re.MULTILINE)
    size = re.search(r"^Block size:\s+(\d+)$", listed.out, re.MULTILINE)
    if blocks is None or size is None:
        return
    if blank_check.size_of(device) < (int(blocks.group(1)) + 1) * int(size.group(1)):
        return
    # resize2fs insists on a full check just before
    await run(["e2fsck", "-f", "-p", device], deadline=STANDSTILL, standstill=True, ok=(0, 1))
    await _note(device, GROWING)
    try:
        await run(["resize2fs", device], deadline=None)
    except Internal:
        await _check(device)
        raise
    await _note(device, "")
