"""Save what is needed to recreate each bound PVC (its *record*) in the annotations of its PersistentVolume.

Kubernetes deletes a PVC before it asks the driver to delete the volume. The driver then takes the record from the
PersistentVolume and stores it with the volume in the trash, from which `kubectl curve restore` creates the PVC again.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

from curve_kube import claim_record
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_kube.watch_cache import WatchCache
from curve_storage.aio.repeat import repeat
from curve_storage.errors import NotFound
from curve_storage.telemetry import logs
from curve_storage.units import KiB

_INTERVAL_SECONDS: Final = 1.0
_MAX_RECORD_BYTES: Final = 8 * KiB
"""A tenant chooses the labels of a PVC, and the record ends up in Curve's metadata."""

log = logs.get("curve_csi.kube.claim_recorder")


class _BoundClaim(NamedTuple):
    """A PVC that names a PersistentVolume. `record` is None if it would be too large."""

    uid: str
    namespace: str
    volume: str
    record: str | None


def _summarize(claim: PersistentVolumeClaim) -> _BoundClaim | None:
    if claim.status.phase != "Bound":
        return None
    record = claim_record.encode(claim)
    kept = record if len(record) <= _MAX_RECORD_BYTES else None
    return _BoundClaim(claim.uid, claim.namespace, claim.spec.volume_name, kept)


class ClaimRecorder:
    """Watches all PVCs, and records those that are bound to a volume of one of `drivers`."""

    def __init__(self, kube: KubeClient, drivers: Collection[str]) -> None:
        self._kube = kube
        self._drivers = drivers
        self._changed: dict[str, _BoundClaim] = {}
        self._claims = WatchCache(kube, PersistentVolumeClaim, _summarize, on_summary=self._note_change)

    async def run(self) -> None:
        """Keep the records up to date until the task is cancelled."""
        failure = "failed to record a PVC in its PersistentVolume; retrying"
        writer = repeat("claim records", self._write_changes, interval=_INTERVAL_SECONDS, log=log, failure=failure)
        async with self._kube:
            await asyncio.gather(self._claims.run(), writer)

    def _note_change(self, claim: _BoundClaim) -> None:
        self._changed[claim.uid] = claim

    async def _write_changes(self) -> None:
        while self._changed:
            claim = self._changed.pop(next(iter(self._changed)))
            try:
                with suppress(NotFound):
                    await self._write(claim)
            # It goes to the end of the queue, so that it holds up no other.
            except BaseException:
                self._changed.setdefault(claim.uid, claim)
                raise

    async def _write(self, claim: _BoundClaim) -> None:
        volume = await self._kube.require(PersistentVolume, claim.volume)
        reference = volume.spec.claim_ref
        # A tenant can name any PersistentVolume in a PVC.
        if volume.driver not in self._drivers or reference is None or reference.uid != claim.uid:
            return
        namespace = await self._kube.require(Namespace, claim.namespace)
        wanted = {claim_record.RECORD_ANNOTATION: claim.record, claim_record.NAMESPACE_UID_ANNOTATION: namespace.uid}
        if any(volume.metadata.annotations.get(key) != value for key, value in wanted.items()):
            change = {"metadata": {"annotations": wanted}}
            await self._kube.patch(PersistentVolume, volume.name, "", change, version=volume.metadata.resource_version)
