"""Fetch the entries of a leased directory into the lease's local copy, which starts without them.

The metaserver's entries are still correct for all names that have not been changed under the lease. Names are fetched
one at a time, until that has cost as much as fetching the whole directory would. For example, a directory with 640
entries is fetched completely on its tenth miss. `cache_entry` never overwrites a name that was changed locally, and
caches None for one that does not exist.
"""

from typing import Final

from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.write_behind.lease import HeldLease
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.protocol.requests.base import (
    encode,
)
from curve_storage.fs.protocol.requests.directories import (
    GetEntries,
    GetEntry,
)

_NAMES_PER_LOOKUP: Final = 64
"""Fetching this many names in a batch costs about as much as looking up one."""
_MAX_PREFETCHED_NAMES: Final = 40_000
"""Directories with more entries than this are never fetched completely."""


async def fetch_entry(remote: RemoteMetadataClient, lease: HeldLease, directory: int, name: bytes) -> None:
    """Fetch one entry of a leased directory, or all of them if that is cheaper."""
    leased_inode = lease.inodes.by_ino[directory]
    leased_inode.missed += 1
    affordable_names = min(leased_inode.missed * _NAMES_PER_LOOKUP, _MAX_PREFETCHED_NAMES)
    if decode_inode(leased_inode.inode).entries > affordable_names:
        entry = (await remote.query(directory, GetEntry(directory, name))).entry
        leased_inode.cache_entry(name, None if entry is None else encode(entry))
        lease.fetched_names += 1
        return
    leased_inode.missed = 0
    last_name = b""
    has_more = True
    while has_more:
        reply = await remote.query(directory, GetEntries(directory, last_name))
        for each_name, encoded_entry in reply.entries:
            leased_inode.cache_entry(each_name, encoded_entry)
            last_name = each_name
        lease.fetched_names += len(reply.entries)
        has_more = reply.has_more
    leased_inode.complete = True
