"""The statistics of a mount, in the form in which its data process reports them to the volume host.

Processes of other versions read these structs. See `volumehost.ipc.messages` for the rules that follow from that.
"""

import msgspec

from curve_storage.fuse.summary import SessionSummary


class DiskCacheSummary(msgspec.Struct):
    """The bytes that the disk cache uses, and the number of reads that it could and could not serve."""

    used: int = 0
    hits: int = 0
    misses: int = 0


class MetadataCacheSummary(msgspec.Struct):
    """The number of cacheable queries that were answered under a read lease, and of those that were sent."""

    hits: int = 0
    misses: int = 0


class UnsentSummary(msgspec.Struct):
    """The *staged* writes, which wait in files on the node's disk for their upload to the object store.

    `age` is the seconds since the last write to the oldest of those files.
    """

    bytes: int = 0
    age: float = 0.0


class DirectReadSummary(msgspec.Struct):
    """The bytes of a store that were read from the chunkservers, and the reads that had to use the object server."""

    bytes: int = 0
    fallbacks: int = 0


class DirectWriteSummary(msgspec.Struct):
    """The bytes that were written to a store's chunkservers, and the large objects that had to use its server."""

    bytes: int = 0
    fallbacks: int = 0


class DirectorySummary(SessionSummary):
    """The requests in one quota directory. `claim` is its namespace, PVC and PersistentVolume."""

    claim: tuple[str, str, str] = ("", "", "")


class MountSummary(msgspec.Struct, kw_only=True):
    """The caches, the staged writes and the object stores of a mount. It is empty until the mount serves requests.

    Attributes:
        delegated_lock_requests: The number of changes of file locks that were made without the metaservers.
        recalled_delegations: The number of times that another mount has recalled the delegation of a file.
        undelegated_writes: The number of writes that were committed at once, because another mount used the file.
        stores: The requests to each object store, by its ID.
        direct: The direct reads from each object store, by its ID.
        direct_writes: The direct writes to each object store, by its ID.
    """

    cache: DiskCacheSummary | None = None
    metadata_cache: MetadataCacheSummary | None = None
    delegated_lock_requests: int = 0
    recalled_delegations: int = 0
    undelegated_writes: int = 0
    unsent: UnsentSummary | None = None
    stores: dict[str, SessionSummary] = {}
    direct: dict[str, DirectReadSummary] = {}
    direct_writes: dict[str, DirectWriteSummary] = {}
