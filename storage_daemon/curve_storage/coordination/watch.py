"""Watch the etcd keys under a prefix, delivering their changes in revision order."""

import asyncio
from collections.abc import AsyncGenerator
from typing import NamedTuple

from aetcd import rpc
from grpc import aio

from curve_storage.aio.pacing import batches
from curve_storage.coordination.etcd import METADATA, EtcdClient, prefix_end
from curve_storage.errors import Aborted, Unavailable


class Change(NamedTuple):
    """A change of a key. For a deletion, `value` is empty."""

    key: bytes
    value: bytes
    revision: int
    deleted: bool


async def replay(
    client: EtcdClient, prefix: bytes, start_revision: int, timeout: float | None
) -> AsyncGenerator[Change]:
    """Yield the changes under `prefix` from `start_revision` on, without ever reconnecting.

    All changes therefore come from one etcd process, and belong to the same history even if etcd is restored.
    Without a `timeout`, an unreachable member is detected only by keepalive, after up to 9 s. Callers that cannot wait
    so long must also poll.

    Raises:
        Aborted: etcd has compacted the revision.
        Unavailable: The member failed, or sent nothing for `timeout` seconds. The next request uses another member.
    """
    full = client.full_key(prefix)
    position = client.current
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
