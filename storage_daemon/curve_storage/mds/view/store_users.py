"""Find the file systems that keep the contents of their files in a block volume. This module performs no I/O."""

import re
from collections.abc import Collection

from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.objectstore.location import server_of


def find_store_users(filesystems: Collection[FilesystemRecord], volume: EntryRecord) -> set[str]:
    """Return the names of the file systems that may have objects in a volume. One without an object store has none.

    The volume's label has the form FILESYSTEM[.NUMBER], and names the file system for which it was made. Others use it
    too if they share an object server with that one. If the label names no file system, any of them may use it.
    """
    if (label := volume.labels.get(VOLUME_LABEL)) is None:
        return set()
    owners = [each for each in filesystems if each.name in (label, re.sub(r"\.\d+$", "", label))]
    servers = {server for each in owners for server in _list_servers(each)}
    sharing = [each for each in filesystems if not servers.isdisjoint(_list_servers(each))]
    return {each.name for each in owners + sharing or filesystems}


def _list_servers(filesystem: FilesystemRecord) -> list[str]:
    """Return the addresses of the object servers from which a file system reads."""
    stores = StoreTable.decode(filesystem.store_table)
    locations = stores.locations(filesystem.store)
    return [server for each in stores.active if (server := server_of(locations[each]))]
