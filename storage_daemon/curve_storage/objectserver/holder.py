"""Which of the object servers of one volume serves it: the one that it is attached to.

The MDS decides, and fences: whatever is guessed here about who lives, two never write. The others name the holder to
clients. One of them takes the volume when a client asks and nobody has it, when neither that client nor it reaches the
holder, or when the holder asks to be relieved; the holder serves on until it is fenced.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.client.volume import BlockVolume
from curve_storage.errors import CurveError, InUse, NotLeader, Overloaded
from curve_storage.objectserver.volume.objects import VolumeObjects
from curve_storage.objectstore import protocol
from curve_storage.objectstore.api import ObjectStore
from curve_storage.objectstore.protocol import Ask
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.wire.channel import ChannelPool

LINGER = 4.0
"""Seconds before a server goes. Meanwhile the service forgets it, and the daemons that go with it, as in a drain, have
handed over: a takeover needs MDS and chunkservers, serving on does not need the MDS."""
RELIEF_PATIENCE = 15.0
PROBE_TIMEOUT = 3.0
_MDS_TIMEOUT: Final = 5.0
_FENCE_TIMEOUT: Final = 30.0
"""More than the MDS allows itself: each attempt begins with a new epoch."""
_LAST_WORDS: Final = 2.0

log = logs.get("objectserver")


@dataclass(frozen=True)
class _Tenure:
    volume: BlockVolume
    objects: VolumeObjects

    @property
    def over(self) -> bool:
        return self.volume.fenced or self.objects.broken is not None


class Holder:
    """Implements service.Place. peers: present a cluster token. address: of this server; service: of any of them."""

    def __init__(
        self, cluster: Cluster, peers: ChannelPool, *, volume: pb.VolumeRef, address: str, service: str
    ) -> None:
        self.name = protocol.holder_name(address, secrets.token_hex(4))
        self._cluster = cluster
        self._peers = peers
        self._volume = volume
        self._service = service
        self._tenure: _Tenure | None = None
        self._search: asyncio.Task[_Tenure] | None = None
        self._taking = False
        self._leaving = False
        self._closings: set[asyncio.Task[None]] = set()

    @property
    def holds(self) -> bool:
        """Or is about to, as far as it knows."""
        return self._taking or self._present() is not None

    def space(self) -> tuple[int, int] | None:
        tenure = self._tenure
        return None if tenure is None or tenure.over else tenure.objects.space()

    @asynccontextmanager
    async def folder(self, ask: Ask) -> AsyncIterator[ObjectStore]:
        """Raises NotLeader, with the holder's name where that is known."""
        if ask.holder not in ("", self.name):  # its address may even be that of another store's server now
            raise NotLeader("this is not the object server that was meant", where=ask.holder)
        tenure = await self._find(doubt=ask.doubt)
        try:
            yield tenure.objects.folder(ask.filesystem)
        except CurveError as error:
            if self._present() is not tenure:
                raise NotLeader(f"this server has lost the volume: {error.what}", where=self._volume.path) from error
            raise

    async def answer(self, kind: int, name: str) -> None:
        """To another server: see protocol.PROBE and protocol.RELIEVE. Raises NotLeader for no."""
        if kind == protocol.RELIEVE and name != self.name:
            await self._find(relieve=name)
        elif kind != protocol.PROBE or name != self.name or not self.holds:
            raise NotLeader("not this object server", where=self.name)

    async def hand_over(self) -> None:
        """Returns when another has the volume, or none would take it."""
        self._leaving = True
        await asyncio.sleep(LINGER)
        with suppress(TimeoutError):
            async with asyncio.timeout(RELIEF_PATIENCE):
                while self.holds and not await self._says_yes(self._service, protocol.RELIEVE, self.name, _MDS_TIMEOUT):
                    await asyncio.sleep(0.2)

    async def close(self) -> None:
        """What is under way fails."""
        self._leaving, held = True, self.holds
        if self._search is not None:
            self._search.cancel()
            await asyncio.wait([self._search])
        self._end()
        await asyncio.gather(*self._closings)
        if held:  # so that the next one need not find out that this one is gone
            with suppress(CurveError):
                await self._release(self.name, _LAST_WORDS)

    def _present(self) -> _Tenure | None:
        if self._tenure is not None and self._tenure.over:
            log.info("volume_lost", volume=self._volume.path, reason=str(self._tenure.objects.broken or "fenced"))
            self._end()
        return self._tenure

    def _end(self) -> None:
        tenure, self._tenure = self._tenure, None
        if tenure is not None:
            task = asyncio.get_running_loop().create_task(_close(tenure.volume, tenure.objects))
            self._closings.add(task)
            task.add_done_callback(self._closings.discard)

    async def _find(self, *, doubt: bool = False, relieve: str = "") -> _Tenure:
        """All who ask meanwhile share one search."""
        if (tenure := self._present()) is not None:
            return tenure
        if self._search is None or self._search.done():
            self._search = asyncio.get_running_loop().create_task(self._look(doubt, relieve))
        search = self._search
        await asyncio.wait([search])
        if search.cancelled():
            raise NotLeader("this object server is stopping", where=self.name)
        return search.result()

    async def _look(self, doubt: bool, relieve: str) -> _Tenure:
        try:
            request = pb.GetVolumeRequest(volume=self._volume)
            other = (await self._cluster.mds.namespace.GetVolume(request, timeout=_MDS_TIMEOUT)).volume.attached_node
            if other not in ("", self.name, relieve):
                address = protocol.address_of(other)
                if not address:
                    raise InUse(f"it is attached to node {other}", todo="Detach it there")
                if not doubt or await self._says_yes(address, protocol.PROBE, other, PROBE_TIMEOUT):
                    raise _Elsewhere(other)
            if self._leaving:
                raise InUse("this object server is stopping")
            return await self._take(other)
        except _Elsewhere as found:
            raise NotLeader("another object server has the volume", leader=str(found), where=self.name) from None
        except CurveError as error:  # also NotFound and NoSpace, which a client would take for its object's
            log.warning("volume_not_taken", volume=self._volume.path, error=str(error))
            what = f"volume {self._volume.path} cannot be taken: {error.what}"
            raise NotLeader(what, where=error.where, todo=error.todo) from error

    async def _take(self, other: str) -> _Tenure:
        """Not by force, so that of two who try one wins. Released first also from itself: only a new epoch makes sure
        that no write of an earlier tenure lands later."""
        began, volume = self._cluster.clock.monotonic(), None
        self._taking = True
        try:
            if other:
                await self._release(other, _MDS_TIMEOUT)
            request = pb.AttachVolumeRequest(volume=self._volume, node=self.name)
            given = await self._cluster.mds.namespace.AttachVolume(request, timeout=_FENCE_TIMEOUT)
            volume = await BlockVolume.open(self._cluster, volume_id=given.volume.id, epoch=given.epoch)
            self._tenure = tenure = _Tenure(volume, await VolumeObjects.open(volume, self._volume.path))
        except BaseException:
            if volume is not None:
                await _close(volume, None)
            raise
        finally:
            self._taking = False
        seconds = round(self._cluster.clock.monotonic() - began, 3)
        log.info("volume_taken", volume=self._volume.path, epoch=given.epoch, taken_from=other, seconds=seconds)
        return tenure

    async def _release(self, holder: str, timeout: float) -> None:
        request = pb.ReleaseVolumeRequest(volume=self._volume, node=holder)
        await self._cluster.mds.namespace.ReleaseVolume(request, timeout=timeout)

    async def _says_yes(self, address: str, kind: int, name: str, timeout: float) -> bool:
        """On a connection of its own: the service may then lead to another server."""
        try:
            await self._peers.channel(address).call(kind, name.encode(), timeout=timeout)
        except Overloaded:  # it has its hands full, as any other would
            return kind == protocol.PROBE
        except CurveError:
            return False
        finally:
            await self._peers.drop(address)
        return True


class _Elsewhere(Exception):
    """The holder's name. No CurveError: the MDS's own NotLeader names an MDS."""


async def _close(volume: BlockVolume, objects: VolumeObjects | None) -> None:
    if objects is not None:
        await objects.close()
    await volume.close(grace=0.0)
