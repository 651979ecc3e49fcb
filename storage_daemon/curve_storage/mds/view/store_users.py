"""Find the file systems that keep the contents of their files in a block volume. This module performs no I/O."""

import re
from collections.abc import Collection

from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.objectstore.location import server_of


def find_store_users(filesystems: Collection[FilesystemRecord], volume: EntryRecord) -> set[str]:
    """Return the names of the file systems that may have objects in a volume.

    A volume that holds an object store has a label of the form FILESYSTEM[.NUMBER], such as "shared.2". It names the
    volume's *owner*, the file system for which it was made. The result is:

    - the owner, and the file systems that share an object server with it;
    - all file systems, if the label names none that exists;
    - none, if the volume has no such label.
    """
    if (label := volume.labels.get(VOLUME_LABEL)) is None:
        return set()
    owners = [each for each in filesystems if each.name in (label, re.sub(r"\.\d+$", "", label))]
    servers = {server for each in owners for server in _list_servers(each)}
    sharing = [each for each in filesystems if not servers.isdisjoint(_list_servers(each))]
    users = [*owners, *sharing] if owners else filesystems
    return {each.name for each in users}


def _list_servers(filesystem: FilesystemRecord) -> list[str]:
    """Return the addresses of the object servers from which a file system reads."""
    stores = StoreTable.decode(filesystem.store_table)
    locations = stores.locations(filesystem.store)
    return [server for each in stores.active if (server := server_of(locations[each]))]
