"""Charge a file to the quotas while it has a name or is open.

A file that has lost its last name counts only while a mount is known to have it open. `Inode.open_unlinked` records
that it is being counted for this reason. `Partition.charge_quota` takes the change in bytes, and then that in files.
"""

from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    Inode,
)


def charge(partition: Partition, inode: Inode, before: int, *, checked: bool = True) -> None:
    """Update the quota usage after the bytes that an inode uses have changed from `before` to their current value.

    With `checked`, this fails with ENOSPC if that exceeds a quota.
    """
    if inode.links or inode.open_unlinked:
        partition.charge_quota(inode, inode.charged_bytes - before, checked=checked)
    # An unlinked file that grows must be open.
    elif inode.charged_bytes > before:
        charge_unlinked(partition, inode, checked=checked)


def charge_unlinked(partition: Partition, inode: Inode, *, checked: bool = True) -> None:
    """Count an unlinked file towards the quotas because a mount has it open.

    With `checked`, this fails with ENOSPC if it exceeds a quota.
    """
    if not inode.open_unlinked:
        partition.charge_quota(inode, inode.charged_bytes, 1, checked=checked)
        inode.open_unlinked = True
        partition.mark_changed(inode)


def uncharge_unlinked(partition: Partition, inode: Inode) -> None:
    """Stop counting an unlinked file towards the quotas, if it was counted because a mount had it open."""
    if inode.open_unlinked:
        partition.charge_quota(inode, -inode.charged_bytes, -1)
        inode.open_unlinked = False
        partition.mark_changed(inode)
