"""Find the backup from which each shared PVC of a replication would be restored.

A shared PVC travels to the standby as backups of its directory. Its `SharedSource` names that directory, and up to two
particular backups:

- `final` is the backup that a demotion made after the pods had stopped, so it has every write.
- `origin` is the backup from which the directory was restored, which stands in until it has a backup of its own.

An *entry* is the status of one PVC, which is Bound once it has its data. `before` is the status that the previous
*round* of the controller wrote, and `site` is the snapshotclone service's record of the replication.
"""

import asyncio
from collections.abc import Sequence

from curve_kube.replication import ClaimStatus, SharedSource, SiteStatus
from curve_storage.client.backups import BackupClient
from curve_storage.client.replications import role_name
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, NotFound
from curve_storage.proto import backups_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.units import format_time

_BACKUP_CHECK_SECONDS = 300.0
"""How often the backups of shared PVCs are listed between requests. An object store may charge for that."""
_BACKUP_RETRY_SECONDS = 30.0
_FAILOVER_SEARCH_SECONDS = 2.0
"""How long a round of a forced promotion waits for the bucket. The search continues after the promotion."""


class BackupSearch:
    """Searches the bucket, and caches the results because each search may cost money."""

    def __init__(self, client: BackupClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._cache: dict[SharedSource, backups_pb2.Backup | CurveError] = {}
        self._cache_expires_at = 0.0

    async def add_backups(
        self, entries: Sequence[ClaimStatus], site: pb.Replication, before: SiteStatus
    ) -> list[ClaimStatus]:
        """Return the entries with the backup from which each shared PVC would be restored now."""
        self._expire_cache(site, before)
        request = before.request
        # The only change that can be forced on a standby is a failover. That must succeed even if the bucket does not
        # answer.
        is_failover = request is not None and request.is_running and request.force and before.role != "Primary"
        timeout = _FAILOVER_SEARCH_SECONDS if is_failover else None
        is_established_primary = site.role == pb.ROLE_PRIMARY and before.role == "Primary"
        earlier = {each.name: each for each in before.claims}

        async def add_backup(entry: ClaimStatus) -> ClaimStatus:
            if entry.shared is None:
                return entry
            last = earlier.get(entry.name, entry)
            # After a promotion, the CSI driver restores each PVC from the backup in its entry. Until the PVC is Bound,
            # that restore may be running, so the entry must not switch to a newer backup.
            is_still_waiting = entry.state != "Bound" and last.state != "Bound"
            if is_established_primary and is_still_waiting and last.backup:
                return entry.model_copy(update={"backup": last.backup, "backup_time": last.backup_time})
            try:
                found = await self._look_up(entry.shared, timeout)
            except TimeoutError:
                return entry
            if isinstance(found, CurveError):
                return entry.model_copy(update={"message": entry.message or str(found)})
            return entry.model_copy(update={"backup": found.id, "backup_time": format_time(found.created_ms)})

        return list(await asyncio.gather(*map(add_backup, entries)))

    def _expire_cache(self, site: pb.Replication, before: SiteStatus) -> None:
        """Clear the cache periodically, and around a promotion so that it restores no outdated backup."""
        has_new_request = before.request is not None and before.request.state == "New"
        has_role_changed = before.role != role_name(site.role)
        if has_new_request or has_role_changed or self._clock.monotonic() >= self._cache_expires_at:
            self._cache_expires_at = self._clock.monotonic() + _BACKUP_CHECK_SECONDS
            self._cache.clear()

    async def _look_up(self, source: SharedSource, limit_seconds: float | None) -> backups_pb2.Backup | CurveError:
        """Return the result of the last search, or search now. Raises TimeoutError."""
        if source not in self._cache:
            try:
                async with asyncio.timeout(limit_seconds):
                    self._cache[source] = await self._find_backup(source)
            except CurveError as error:
                self._cache[source] = error
                self._cache_expires_at = self._clock.monotonic() + _BACKUP_RETRY_SECONDS
        return self._cache[source]

    async def _find_backup(self, source: SharedSource) -> backups_pb2.Backup:
        """Return the complete backup that has the newest files of a shared volume, or raise NotFound."""
        client = self._client
        listed = await client.list_backups(volume_path=source.path)
        found = [each for each in listed if each.cluster_id == source.cluster and each.state == backups_pb2.STATE_DONE]
        if source.final:
            # A user can demote a demoted site again, to save files that were written to its shared PVCs since. That
            # makes a newer `final-...` backup. But only a primary can publish a changed `SharedSource`, so
            # `source.final` still names the first one. The newer ones are found by their names.
            final = await client.rpc.Get(backups_pb2.BackupRef(backup=source.final))
            later = [each for each in found if each.name.startswith("final-") and each.created_ms > final.created_ms]
            found = [final, *later]
        elif not found and source.origin:
            found = [await client.rpc.Get(backups_pb2.BackupRef(backup=source.origin))]
        # The list is ordered oldest first. A backup that was fetched by its ID has not been checked for completeness.
        if not found or found[-1].state != backups_pb2.STATE_DONE:
            raise NotFound(
                "it is a shared PVC without a backup, so it cannot fail over",
                todo="Give it a backup schedule at the primary",
            )
        return found[-1]
