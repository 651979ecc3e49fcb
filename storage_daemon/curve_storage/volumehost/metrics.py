"""Prometheus metrics of the attached volumes and the mounts, taken from the latest reports of their data processes.

A *staging file* holds a mount's writes on the node's disk until they are uploaded and committed. A *claim* is a PVC.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from curve_storage.fuse.summary import SessionSummary
from curve_storage.system.kernel import supports_fuse_resend
from curve_storage.telemetry import claims, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector, ScrapedMetric
from curve_storage.volumehost.block.attachment import Attachment
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.supervisor.supervised import Health

_VOLUME = claims.VOLUME_METRIC_LABELS
_SECONDS = scraped.histogram(
    "curve_volume_request_seconds", "Duration of block device requests", (*_VOLUME, "operation")
)
_BYTES = scraped.counter("curve_volume_bytes", "Bytes read and written", (*_VOLUME, "operation"))
_REPLICA_READ_BYTES = scraped.counter(
    "curve_volume_replica_read_bytes",
    "Bytes read from replicas on the same node, elsewhere in its zone, or in remote zones",
    (*_VOLUME, "distance"),
)
_THROTTLED = scraped.counter(
    "curve_volume_throttled_seconds", "Total time that requests have waited for the volume's I/O limits", _VOLUME
)
_ERRORS = scraped.counter("curve_volume_errors", "Block device requests that failed", _VOLUME)
_RESENT = scraped.counter(
    "curve_volume_resent_requests", "Requests that were run again after a data process was replaced", _VOLUME
)
_INFLIGHT = scraped.gauge("curve_volume_inflight_requests", "Block device requests in progress", _VOLUME)
_OLDEST = scraped.gauge("curve_volume_oldest_request_seconds", "Age of the oldest request in progress", _VOLUME)
_TAKEOVERS = scraped.counter("curve_volume_takeovers", "Data processes that were replaced after they died", _VOLUME)
_CONDITION = scraped.gauge(
    "curve_volume_condition", "1 for the volume's current condition, 0 for the others", (*_VOLUME, "condition")
)
_OWNER = scraped.gauge("curve_volume_owner", "1 if this node has write ownership of a shared volume", _VOLUME)
_USED_BYTES = scraped.gauge("curve_volume_used_bytes", "Bytes in use in the volume's mounted file system", _VOLUME)
_AVAILABLE_BYTES = scraped.gauge("curve_volume_available_bytes", "Bytes left in the volume's file system", _VOLUME)
_USED_INODES = scraped.gauge("curve_volume_used_inodes", "Inodes in use in the volume's file system", _VOLUME)
_AVAILABLE_INODES = scraped.gauge("curve_volume_available_inodes", "Inodes left in the volume's file system", _VOLUME)

_MOUNT = ("filesystem", "mount")
_FS_SECONDS = scraped.histogram(
    "curve_fs_request_seconds", "Duration of FUSE requests, including waits for file locks", (*_MOUNT, "operation")
)
_FS_BYTES = scraped.counter("curve_fs_bytes", "Bytes read and written by FUSE requests", (*_MOUNT, "operation"))
_FS_OPERATIONS = scraped.counter(
    "curve_fs_operations", "FUSE requests other than reads and writes, by type", (*_MOUNT, "operation")
)
_FS_ERRORS = scraped.counter("curve_fs_errors", "FUSE requests that failed with an I/O error", _MOUNT)
_FS_INFLIGHT = scraped.gauge("curve_fs_inflight_requests", "FUSE requests in progress", _MOUNT)
_FS_CONDITION = scraped.gauge(
    "curve_fs_mount_condition", "1 for the mount's current condition, 0 for the others", (*_MOUNT, "condition")
)
_CACHE_BYTES = scraped.gauge("curve_fs_cache_bytes", "Size of a mount's disk cache", _MOUNT)
_CACHE_HITS = scraped.counter("curve_fs_cache_hits", "Reads that the disk cache has served", _MOUNT)
_CACHE_MISSES = scraped.counter("curve_fs_cache_misses", "Cacheable reads that the disk cache could not serve", _MOUNT)
_METADATA_HITS = scraped.counter(
    "curve_fs_metadata_cache_hits", "Metadata queries that a mount has answered under a read lease", _MOUNT
)
_METADATA_MISSES = scraped.counter(
    "curve_fs_metadata_cache_misses", "Cacheable metadata queries that a mount has sent to the metaservers", _MOUNT
)
_DELEGATED_LOCKS = scraped.counter(
    "curve_fs_delegated_lock_requests", "Changes of file locks that a mount has made without the metaservers", _MOUNT
)
_RECALLED_DELEGATIONS = scraped.counter(
    "curve_fs_recalled_delegations", "Times that another mount has made this one commit a file's writes", _MOUNT
)
_UNDELEGATED_WRITES = scraped.counter(
    "curve_fs_undelegated_writes", "Writes that were committed at once because another mount used the file", _MOUNT
)
_UNSENT_BYTES = scraped.gauge("curve_fs_unsent_bytes", "Writes that wait in staging files on this node", _MOUNT)
_UNSENT_AGE = scraped.gauge(
    "curve_fs_unsent_age_seconds", "Time since the last write to the oldest staging file, or 0", _MOUNT
)

_STORE = (*_MOUNT, "store")
_STORE_SECONDS = scraped.histogram(
    "curve_fs_store_request_seconds", "Duration of successful requests to an object store", (*_STORE, "operation")
)
_STORE_BYTES = scraped.counter(
    "curve_fs_store_bytes", "Bytes read from and written to an object store", (*_STORE, "operation")
)
_STORE_ERRORS = scraped.counter("curve_fs_store_errors", "Failed attempts to read or write an object", _STORE)
_DIRECT_BYTES = scraped.counter(
    "curve_fs_direct_read_bytes", "Bytes of a store that a mount has read directly from the chunkservers", _STORE
)
_DIRECT_FALLBACKS = scraped.counter(
    "curve_fs_direct_read_fallbacks", "Reads of large slices that had to go through the object server", _STORE
)
_DIRECT_WRITE_BYTES = scraped.counter(
    "curve_fs_direct_write_bytes", "Bytes of a store that a mount has written directly to the chunkservers", _STORE
)
_DIRECT_WRITE_FALLBACKS = scraped.counter(
    "curve_fs_direct_write_fallbacks", "Large objects that had to be written through the object server", _STORE
)

_CLAIM = (*_MOUNT, "directory", *claims.METRIC_LABELS, "operation")
_CLAIM_SECONDS = scraped.histogram(
    "curve_fs_claim_request_seconds", "Duration of FUSE requests in a quota directory used within the last hour", _CLAIM
)
_CLAIM_BYTES = scraped.counter("curve_fs_claim_bytes", "Bytes read and written in a quota directory", _CLAIM)

_OLD_KERNEL = scraped.gauge(
    "curve_volumehost_old_kernel",
    "1 if the kernel is older than Linux 6.9, so that requests in flight fail when a data process crashes",
)
_MEMORY = scraped.gauge(
    "curve_volumehost_memory_bytes", "Memory of the volume host and its data processes, without mapped files"
)
_MEMORY_REQUEST = scraped.gauge(
    "curve_volumehost_memory_request_bytes", "Memory that is reserved for the volume host, if it is known"
)


class VolumeCollector(ScrapeCollector):
    """Exports the metrics of volumes and mounts. Counters reset when a data process is replaced.

    Any part of a report may be missing, because the data process may be starting or belong to an older release.
    """

    def __init__(self, host: VolumeHost) -> None:
        self._host = host

    def samples(self) -> Iterator[Sample]:
        for attachment in self._host.attachments.values():
            yield from _sample_volume(attachment)
        for mount in self._host.mounts.by_id.values():
            yield from _sample_mount(mount)
        yield _OLD_KERNEL.sample(not supports_fuse_resend(os.uname().release))
        yield _MEMORY.sample(sum(map(anonymous_memory, self._host.process_ids())))
        if requested := self._host.config.memory_request:
            yield _MEMORY_REQUEST.sample(requested)


def anonymous_memory(pid: int) -> int:
    """Return the resident bytes of a process that no file backs, or 0 if it has exited."""
    try:
        _, resident, backed_by_files, *_ = Path(f"/proc/{pid}/statm").read_text().split()
    except OSError:
        return 0
    return (int(resident) - int(backed_by_files)) * os.sysconf("SC_PAGE_SIZE")


def _sample_requests(
    seconds: ScrapedMetric, size: ScrapedMetric, statistics: SessionSummary, *labels: object
) -> Iterator[Sample]:
    """Yield the latencies of each kind of request that was reported, and the bytes of reads and writes."""
    for operation, requests in (("read", statistics.reads), ("write", statistics.writes), ("other", statistics.others)):
        if requests.counts:
            yield seconds.distribution(requests.counts, requests.seconds, *labels, operation)
            if operation != "other":
                yield size.sample(requests.bytes, *labels, operation)


def _sample_volume(attachment: Attachment) -> Iterator[Sample]:
    report = attachment.report
    labels = attachment.volume_id, attachment.path, *attachment.claim
    statistics = report.statistics or SessionSummary()
    yield from _sample_requests(_SECONDS, _BYTES, statistics, *labels)
    for distance, count in report.read_bytes.items():
        yield _REPLICA_READ_BYTES.sample(count, *labels, distance)
    yield _THROTTLED.sample(report.throttled, *labels)
    yield _ERRORS.sample(statistics.errors, *labels)
    yield _RESENT.sample(statistics.resent, *labels)
    yield _INFLIGHT.sample(report.inflight, *labels)
    yield _OLDEST.sample(report.oldest, *labels)
    yield _TAKEOVERS.sample(attachment.state.takeovers, *labels)
    if usage := attachment.filesystem_usage:
        yield _USED_BYTES.sample(usage.used_bytes, *labels)
        yield _AVAILABLE_BYTES.sample(usage.available_bytes, *labels)
        yield _USED_INODES.sample(usage.used_inodes, *labels)
        yield _AVAILABLE_INODES.sample(usage.available_inodes, *labels)
    if attachment.state.shared:
        yield _OWNER.sample(report.owner, *labels)
    present, _ = attachment.condition()
    yield from (_CONDITION.sample(each is present, *labels, each.value) for each in Health)


def _sample_mount(mount: FileMount) -> Iterator[Sample]:
    report = mount.report
    labels = (mount.state.filesystem, mount.state.name)
    statistics = report.statistics or SessionSummary()
    yield from _sample_requests(_FS_SECONDS, _FS_BYTES, statistics, *labels)
    yield _FS_ERRORS.sample(statistics.errors, *labels)
    yield _FS_INFLIGHT.sample(report.inflight, *labels)
    present, _ = mount.condition()
    # BROKEN describes the file system on a block volume, so a mount never has that condition.
    yield from (
        _FS_CONDITION.sample(each is present, *labels, each.value) for each in Health if each is not Health.BROKEN
    )
    for operation, count in report.operations.items():
        yield _FS_OPERATIONS.sample(count, *labels, operation)
    if cache := report.cache:
        yield _CACHE_BYTES.sample(cache.used, *labels)
        yield _CACHE_HITS.sample(cache.hits, *labels)
        yield _CACHE_MISSES.sample(cache.misses, *labels)
    if metadata_cache := report.metadata_cache:
        yield _METADATA_HITS.sample(metadata_cache.hits, *labels)
        yield _METADATA_MISSES.sample(metadata_cache.misses, *labels)
    yield _DELEGATED_LOCKS.sample(report.delegated_lock_requests, *labels)
    yield _RECALLED_DELEGATIONS.sample(report.recalled_delegations, *labels)
    yield _UNDELEGATED_WRITES.sample(report.undelegated_writes, *labels)
    if unsent := report.unsent:
        yield _UNSENT_BYTES.sample(unsent.bytes, *labels)
        yield _UNSENT_AGE.sample(unsent.age, *labels)
    for store_id, store in report.stores.items():
        reads_and_writes = SessionSummary(reads=store.reads, writes=store.writes)
        yield from _sample_requests(_STORE_SECONDS, _STORE_BYTES, reads_and_writes, *labels, store_id)
        yield _STORE_ERRORS.sample(store.errors, *labels, store_id)
    for store_id, direct in report.direct.items():
        yield _DIRECT_BYTES.sample(direct.bytes, *labels, store_id)
        yield _DIRECT_FALLBACKS.sample(direct.fallbacks, *labels, store_id)
    for store_id, writes in report.direct_writes.items():
        yield _DIRECT_WRITE_BYTES.sample(writes.bytes, *labels, store_id)
        yield _DIRECT_WRITE_FALLBACKS.sample(writes.fallbacks, *labels, store_id)
    for name, directory in report.directories.items():
        yield from _sample_requests(_CLAIM_SECONDS, _CLAIM_BYTES, directory, *labels, name, *directory.claim)
