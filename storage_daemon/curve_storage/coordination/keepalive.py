"""Renewal of leases through one stream that stays open: opening one costs both sides more than the renewal."""

from __future__ import annotations

import asyncio
from typing import Any

from grpc import aio

from curve_storage.errors import Unavailable


class Renewals:
    """At most one renewal is under way, so that an answer belongs to it. After any failure the stream is a new one."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._stub: Any = None
        self._stream: Any = None

    async def renew(self, stub: Any, request: Any, *, timeout: float, metadata: Any) -> Any:
        """stub: of the member to ask. Raises Unavailable, or what the stream raises."""
        try:
            async with asyncio.timeout(timeout), self._turn:
                if self._stream is None or self._stub is not stub:
                    self.close()
                    self._stub, self._stream = stub, stub.LeaseKeepAlive(metadata=metadata)
                try:
                    await self._stream.write(request)
                    reply = await self._stream.read()
                    if reply is aio.EOF:
                        raise Unavailable("the keep-alive stream ended")
                except BaseException:
                    self.close()
                    raise
                return reply
        except asyncio.InvalidStateError as error:  # what gRPC raises for a write to a stream that has ended meanwhile
            raise Unavailable("the keep-alive stream ended") from error
        except TimeoutError as error:
            raise Unavailable(f"no renewal within {timeout:.1f} s") from error

    def close(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.cancel()
