"""Watch an etcd key or prefix, delivering changes in revision order even when members fail."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator
from typing import NamedTuple

from aetcd import rpc
from grpc import aio

from curve_storage.aio.pacing import batches
from curve_storage.coordination.etcd import METADATA, EtcdClient, prefix_end
from curve_storage.coordination.model import WatchEvent
from curve_storage.errors import Aborted, Unavailable

_PAUSE = 0.2


async def watch(
    client: EtcdClient, key: bytes, *, prefix: bool = False, start_revision: int = 0
) -> AsyncGenerator[list[WatchEvent], None]:
    """Yield batches of events from `start_revision` on (0 means now), reconnecting without missing any.

    An unreachable member is detected only by keepalive, after up to 9 s. Callers that cannot wait so long must also
    poll.

    Raises:
        Aborted: etcd has compacted events that were not delivered yet. Read all keys again and watch from there.
    """
    revision = start_revision
    full = client.full_key(key)
    while True:
        position = client.current
        member = client.member(position)
        stream = member.watch.Watch(metadata=METADATA)
        try:
            create = rpc.WatchCreateRequest(
                key=full, range_end=prefix_end(full) if prefix else b"", start_revision=revision
            )
            await stream.write(rpc.WatchRequest(create_request=create))
            while True:
                reply = await stream.read()
                if reply is aio.EOF:
                    raise Unavailable("the etcd watch stream ended unexpectedly")
                if reply.compact_revision:
                    raise Aborted(
                        f"cannot watch for changes: etcd compacted revision {revision}",
                        where=key.decode(errors="replace"),
                        todo="Read again",
                    )
                if reply.canceled:
                    raise Unavailable(reply.cancel_reason or "the watch was cancelled")
                if reply.created:
                    # Fix the start revision now, so that a reconnect does not skip the events in between.
                    revision = revision or int(reply.header.revision) + 1
                    continue
                if reply.events:
                    events = [_event(client, event) for event in reply.events]
                    revision = events[-1].kv.mod_revision + 1
                    yield events
        except (aio.AioRpcError, aio.UsageError, Unavailable, asyncio.InvalidStateError):
            client.fail_over(position)
            await asyncio.sleep(_PAUSE * random.uniform(0.5, 1.0))
        # gRPC also raises this when the channel is closed while the stream is open.
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling() or not stream.cancelled():
                raise
        finally:
            stream.cancel()


class Change(NamedTuple):
    """A change of a key. For a deletion, `value` is empty."""

    key: bytes
    value: bytes
    revision: int
    deleted: bool


async def replay(client: EtcdClient, prefix: bytes, start_revision: int, timeout: float) -> AsyncGenerator[Change]:
    """Yield the changes under `prefix` from `start_revision` on. Unlike `watch`, this never reconnects.

    All changes therefore come from one etcd process, and belong to the same history even if etcd is restored.

    Raises:
        Aborted: etcd has compacted the revision.
        Unavailable: The member failed, or sent nothing for `timeout` seconds. The next request uses another member.
    """
    full, position = client.full_key(prefix), client.current
    member = client.member(position)
    create = rpc.WatchCreateRequest(key=full, range_end=prefix_end(full), start_revision=start_revision)
    stream = member.watch.Watch(metadata=METADATA)
    try:
        async with asyncio.timeout(timeout):
            await stream.write(rpc.WatchRequest(create_request=create))
        while True:
            async with asyncio.timeout(timeout):
                reply = await stream.read()
            if reply is not aio.EOF and reply.compact_revision:
                raise Aborted(f"cannot watch for changes: etcd compacted revision {start_revision}", todo="Read again")
            if reply is aio.EOF or reply.canceled:
                raise Unavailable("the stream ended")
            async for events in batches(reply.events):
                for event in events:
                    kv = event.kv
                    yield Change(client.bare_key(kv.key), kv.value, kv.mod_revision, event.type == rpc.Event.DELETE)
    except (
        aio.AioRpcError,
        aio.UsageError,
        Unavailable,
        TimeoutError,
        asyncio.InvalidStateError,
        asyncio.CancelledError,
    ) as error:
        # gRPC also raises CancelledError when the channel is closed while the stream is open.
        if (task := asyncio.current_task()) is None or task.cancelling():
            raise
        client.fail_over(position)
        cause = error.details() if isinstance(error, aio.AioRpcError) else str(error) or "no reply"
        raise Unavailable(f"cannot watch etcd: {cause}", where=f"etcd {member.address}") from error
    finally:
        stream.cancel()


def _event(client: EtcdClient, event: rpc.Event) -> WatchEvent:
    return WatchEvent("delete" if event.type == rpc.Event.DELETE else "put", client.key_value(event.kv))
