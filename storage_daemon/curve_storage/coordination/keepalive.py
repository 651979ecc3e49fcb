"""Renew etcd leases over one long-lived stream, because opening a stream costs more than a renewal."""

import asyncio
from typing import Any

from grpc import aio

from curve_storage.errors import Unavailable


class KeepAliveStream:
    """A lease keep-alive stream, which is reopened after any failure.

    Only one renewal is in flight at a time, so that each reply can be matched to its request.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._stub: Any = None
        self._stream: Any = None

    async def renew(self, stub: Any, request: Any, *, timeout: float, metadata: Any) -> Any:
        """Send one etcd lease renewal over the keep-alive stream of the member's `stub`, and return the reply.

        Raises Unavailable or the stream's gRPC error.
        """
        try:
            async with asyncio.timeout(timeout), self._lock:
                if self._stream is None or self._stub is not stub:
                    self.close()
                    self._stream = stub.LeaseKeepAlive(metadata=metadata)
                    self._stub = stub
                try:
                    await self._stream.write(request)
                    reply = await self._stream.read()
                    if reply is aio.EOF:
                        raise Unavailable("cannot renew the etcd lease: the keep-alive stream ended")
                except BaseException:
                    # A late reply on this stream would be mistaken for that of the next renewal.
                    self.close()
                    raise
                return reply
        # gRPC raises this for a write to a stream that has already ended.
        except asyncio.InvalidStateError as error:
            raise Unavailable("cannot renew the etcd lease: the keep-alive stream ended") from error
        except TimeoutError as error:
            raise Unavailable(f"etcd did not confirm the lease renewal within {timeout:.1f} s") from error

    def close(self) -> None:
        stream = self._stream
        self._stream = None
        if stream is not None:
            stream.cancel()
