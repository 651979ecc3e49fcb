"""Access to a file system as granted by the MDS: its location, its object store settings, its key and a token.

The *token* is what the metaservers and object servers require from a client. It expires, so a mount renews the whole
grant periodically, and thereby also learns of new stores and options. The *data key* encrypts file contents. The MDS
stores it encrypted with a master key, and sends `key_error` instead if it lacks that master key.

A store is known by its *location*, such as an S3 URL. The store with which the file system was created has the empty
location, and its address is `filesystem.store`.

A store on Curve's own object servers has two more clients. A `DirectReader` and a `DirectWriter` transfer its objects
directly from and to the chunkservers.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from curve_storage.aio.repeat import repeat
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition, Fenced, NotFound, Unavailable
from curve_storage.fs.client.cipher import FileCipher
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.objectstore.api import ObjectStore
from curve_storage.objectstore.direct_reader import DirectReader
from curve_storage.objectstore.direct_writer import DirectWriter
from curve_storage.objectstore.location import open_store, server_of
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.system.syscalls import disable_core_dumps
from curve_storage.telemetry import logs
from curve_storage.untrusted import shell_word
from curve_storage.wire.channel import ChannelPool

_MIN_RENEW_INTERVAL = 0.1
"""The minimum seconds between token renewals."""
_MAX_RENEW_INTERVAL = 10.0
"""The maximum seconds between token renewals.

Renewals are also how a mount learns that the MDS has ended it, and how the MDS knows that its node is alive.
"""

_log = logs.get("files")


class AccessGrant:
    """A client's access to one file system. Implements the grant protocol of `client.copyset_client`.

    Args:
        refresh: Requests a new grant from the MDS.
        generation: The generation of the mount's data process, which grows with each restart, or 0 for an
            administrator.

    Attributes:
        on_lost: Called when the MDS refuses to issue another token. The metadata client then fails all its requests.
    """

    def __init__(self, access: pb.Access, refresh: Callable[[], Awaitable[pb.Access]], generation: int = 0) -> None:
        self.filesystem = access.filesystem
        self.token = access.token
        self.generation = generation
        self.on_lost: Callable[[Fenced], None] = lambda _error: None
        self._options: dict[str, dict[str, str]] = {}
        """The client options of each object store, by location. The first store has the empty location."""
        self._stores: StoreSet | None = None
        self._data_key = b""
        self._key_error = ""
        self._cipher: FileCipher | None = None
        self._update_key(access)
        self._update_stores(access)
        # Renew after a third of the token's lifetime, which is given in milliseconds.
        self._interval = max(_MIN_RENEW_INTERVAL, min(access.token_ttl_ms / 3000, _MAX_RENEW_INTERVAL))
        # The MDS may use this mount's renewals as the sign that its node is alive. It then asks for this interval, in
        # seconds. Otherwise the value is 0.
        self._heartbeat = access.heartbeat_ms / 1000
        self._refresh = refresh
        self._channels: ChannelPool | None = None

    @property
    def where(self) -> str:
        return self.filesystem.name

    def stores(self, cluster: Cluster) -> StoreSet:
        """Return the clients for the file system's object stores. They are usable until `close` is called."""
        self._stores = self._stores or StoreSet(
            self.filesystem,
            partial(self._connect_store, cluster),
            partial(self._connect_directly, cluster),
            self.get_cipher,
            partial(self._connect_writer, cluster),
        )
        return self._stores

    def _update_key(self, access: pb.Access) -> None:
        """Take the data key from a grant. It never changes, so it stays in use if its master key goes missing."""
        self._key_error = access.key_error
        if access.data_key and not self._data_key:
            disable_core_dumps()
            self._data_key = access.data_key

    def get_cipher(self) -> FileCipher | None:
        """Return the cipher, or None in a plain file system. Raises FailedPrecondition while its key is missing."""
        if self._cipher is None and self._data_key:
            self._cipher = FileCipher(self._data_key)
        if self._cipher is None and self.filesystem.encrypted:
            raise FailedPrecondition(self._key_error)
        return self._cipher

    def use_options(self, location: str, options: Mapping[str, str]) -> None:
        """Replace the client options, such as the S3 settings, of the object store at this location."""
        # Update the dictionary in place, because open object store clients refer to it.
        current = self._options.setdefault(location, {})
        current.clear()
        current.update(options)

    def _update_stores(self, access: pb.Access) -> None:
        self.use_options("", access.store_options)
        for location, each in access.added_store_options.items():
            self.use_options(location, each.options)
        self.update_store_table(StoreTable.decode(access.filesystem.store_table))

    def update_store_table(self, table: StoreTable) -> None:
        """Pass the file system's list of object stores to the store clients, which adopt it if it is newer."""
        if self._stores is not None:
            self._stores.update(table)

    def _connect_store(self, cluster: Cluster, location: str) -> ObjectStore:
        """Return a client for the store at a location. The empty location stands for the file system's first store."""
        # The metaservers keep a copy of the list of stores, but only the MDS has their options. After a restore of
        # etcd, a store can therefore be listed without any.
        if location.startswith("s3://") and location not in self._options:
            raise Unavailable(
                "the S3 options of this store are not known",
                where=location,
                todo=f"If etcd was restored, run `curve fs set-store {shell_word(self.where)} --store-id ID`",
            )
        address = location or self.filesystem.store
        if (server := server_of(address)) is None:
            return open_store(address, self.filesystem.prefix, self._options.get(location, {}))
        self._channels = self._channels or cluster.channels(lambda: self.token)
        return ObjectServerClient(
            server, self.filesystem.id, self._channels, lambda: self.renew_or_reopen(self.generation)
        )

    def _connect_directly(self, cluster: Cluster, store: ObjectStore) -> DirectReader | None:
        if not isinstance(store, ObjectServerClient):
            return None
        return DirectReader(store, cluster.channels(lambda: self.token))

    def _connect_writer(self, cluster: Cluster, store: ObjectStore) -> DirectWriter | None:
        if not isinstance(store, ObjectServerClient):
            return None
        return DirectWriter(store, cluster.channels(lambda: self.token))

    async def close(self) -> None:
        if self._stores is not None:
            for direct in (*self._stores.direct_readers.values(), *self._stores.direct_writers.values()):
                if direct is not None:
                    await direct.close()
        if self._channels is not None:
            await self._channels.close()
        self._channels = self._stores = None

    async def renew_or_reopen(self, generation: int) -> None:
        """Get a new token and the current object stores and their options from the MDS. Raises CurveError.

        The name and the unused `generation` come from the interface that `CopysetClient` shares with block volumes. If
        the MDS refuses because the mount or the file system no longer exists, `on_lost` stops the client.
        """
        try:
            access = await self._refresh()
        except (NotFound, FailedPrecondition) as error:
            self.on_lost(Fenced(error.what, where=error.where, todo=error.todo))
            raise
        # An administrator's grant is requested by name, which may belong to another file system by now. Its key and
        # stores must not replace those of this one.
        if access.filesystem.id == self.filesystem.id:
            self.filesystem = access.filesystem
            self._update_key(access)
            self._update_stores(access)
        self.token = access.token
        self._heartbeat = access.heartbeat_ms / 1000

    async def run_renewals(self) -> None:
        """Renew the token periodically until cancelled. While the MDS is unavailable, the old token stays in use."""
        await repeat(
            "file system token",
            lambda: self.renew_or_reopen(self.generation),
            interval=lambda: min(self._interval, self._heartbeat or self._interval),
            pause_first=True,
            log=_log,
            failure="failed to renew the token of a file system; it will be retried",
        )
