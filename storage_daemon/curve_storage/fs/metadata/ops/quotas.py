"""Operations on quotas and on quota directories, which are top-level directories with their own limits.

`Partition.charge_quota` enforces the limits, `directories` prevents files from moving between quota directories, and
`gc` removes the contents of a deleted one.
"""

from __future__ import annotations

import errno
import stat

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import directories, gc
from curve_storage.fs.metadata.partition import Partition, decode_tree, refuse
from curve_storage.fs.protocol.model import LARGEST, ROOT, Tree, Usage
from curve_storage.fs.protocol.requests import PAGE, DeleteTree, Make, MakeTree, Reply, SetQuota, UsageReply


def named(partition: Partition, name: bytes) -> Tree:
    """Return a quota directory by name. Fails with ENOENT if the name is missing or is not a quota directory."""
    entry = directories.find(partition, ROOT, name) or refuse(errno.ENOENT)
    return partition.tree(entry.node) or refuse(errno.ENOENT)


def listed(partition: Partition, after: int) -> list[Tree]:
    """Return one page of the quota directories whose inode number is greater than `after`."""
    found = partition.scan(keys.key(keys.TREE, after + 1), keys.behind(keys.TREE), PAGE)
    return [decode_tree(value) for _, value in found]


def make(partition: Partition, wanted: MakeTree) -> UsageReply:
    """Create a quota directory, or return the usage of an existing one without changing it."""
    if (entry := directories.find(partition, ROOT, wanted.name)) is not None:
        return UsageReply(usage=(partition.tree(entry.node) or refuse(errno.EEXIST)).usage)
    mode = stat.S_IFDIR | stat.S_IMODE(wanted.mode & 0xFFFF)
    root = directories.make(partition, Make(ROOT, wanted.name, mode, 0, 0, 0, wanted.time)).inode
    assert root is not None
    root.tree = root.node
    tree = Tree(root.node, wanted.name, Usage(root.charged_bytes, 1, wanted.most_bytes, wanted.most_files))
    partition.store_tree(tree)
    return UsageReply(usage=tree.usage)


def delete(partition: Partition, wanted: DeleteTree) -> Reply:
    """Detach a quota directory from the root, free its usage and queue its contents for removal."""
    if (tree := partition.tree(wanted.node)) is not None:
        partition.without_leases(tree.node)
        directories.unhook(partition, tree.name, wanted.time)
        partition.count(partition.inode(ROOT), -tree.usage.bytes, -tree.usage.files)
        partition.delete(keys.key(keys.TREE, tree.node))
        gc.doom(partition, tree.node)
    return Reply()


def set_quota(partition: Partition, wanted: SetQuota) -> UsageReply:
    """Change the limits of a quota. Lowering a limit waits for the leases that hold a share of it."""
    tree = None if wanted.tree is None else named(partition, wanted.tree)
    usage = partition.state.usage if tree is None else tree.usage
    if _lowers(wanted.most_bytes, usage.most_bytes) or _lowers(wanted.most_files, usage.most_files):
        partition.without_leases(0 if tree is None else tree.node)
    usage.most_bytes = usage.most_bytes if wanted.most_bytes is None else wanted.most_bytes
    usage.most_files = usage.most_files if wanted.most_files is None else wanted.most_files
    if tree is not None:
        partition.store_tree(tree)
    return UsageReply(usage=usage)


def _lowers(new: int | None, old: int) -> bool:
    return new is not None and 0 < new < (old or LARGEST)


def room(partition: Partition, node: int) -> Usage:
    """Return the usage for statfs(2): that of the inode's quota directory, capped by the file system's free space."""
    inode, whole = partition.inode(node), partition.state.usage
    if not inode.tree:
        return whole
    own = (partition.tree(inode.tree) or refuse(errno.ESTALE)).usage
    own.most_bytes = _tighter(own.bytes, own.most_bytes, whole.bytes, whole.most_bytes)
    own.most_files = _tighter(own.files, own.most_files, whole.files, whole.most_files)
    return own


def _tighter(used: int, most: int, all_used: int, all_most: int) -> int:
    if not all_most:
        return most
    # Report at least 1, because 0 would mean unlimited.
    left = max(1, used + max(0, all_most - all_used))
    return min(most, left) if most else left
