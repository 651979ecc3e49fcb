"""Tests for the rights of the nodes of a shared volume, and for conflicts between attachments."""

from typing import Any

import pytest

from curve_storage.errors import AlreadyExists, Fenced, InUse, PermissionDenied
from curve_storage.mds.state.records import EntryRecord
from curve_storage.model.holder import NodeHolder
from curve_storage.units import GiB


@pytest.fixture
async def term(pooled: Any) -> Any:
    await pooled.term.namespace.create_volume("/v", GiB)
    return pooled.term


async def share(term: Any, node: str, *, explicit: bool = True, read_only: bool = False) -> EntryRecord:
    return await term.attachments.attach_shared("/v", 0, node=node, explicit=explicit, read_only=read_only, timeout=3)


async def acquire(term: Any, node: str) -> EntryRecord:
    entry = term.namespace.find_volume("/v", 0)
    return await term.attachments.acquire(entry.id, epoch=entry.epoch, node=node, host=node, timeout=3)


async def test_only_a_node_with_a_writable_attachment_can_acquire(term: Any) -> None:
    await share(term, "reader", read_only=True)
    assert await share(term, "writer") == await share(term, "writer")
    for node in ("reader", "stranger"):
        with pytest.raises(PermissionDenied):
            await acquire(term, node)
    assert (await acquire(term, "writer")).holder == NodeHolder("writer")


async def test_node_cannot_get_a_write_token_by_imitating_the_owner(term: Any) -> None:
    async def open_as(node: str) -> Any:
        return await term.opener.open(
            "/v", 0, epoch=0, write=True, client="", timeout=3, host="a", node=node, shared_node=node
        )

    await share(term, "a")
    await share(term, "b")
    await acquire(term, "a")
    opened = await open_as("a")
    with pytest.raises(PermissionDenied):
        await open_as("b")
    with pytest.raises(Fenced):
        await term.opener.refresh(opened.entry.id, opened.session.id, "b")


async def test_kinds_of_attachment_cannot_be_mixed(term: Any) -> None:
    async def attach_alone() -> None:
        await term.attachments.attach("/v", 0, holder=NodeHolder("a"), read_only=False, force=True, timeout=3)

    await share(term, "a")
    with pytest.raises(InUse, match="with explicit write ownership"):
        await share(term, "b", explicit=False)
    with pytest.raises(AlreadyExists):
        await share(term, "a", read_only=True)
    with pytest.raises(InUse, match="shared by the nodes a"):
        await attach_alone()
    await term.attachments.release("/v", 0, holder=NodeHolder("a"))
    await attach_alone()
    with pytest.raises(InUse, match="node a alone"):
        await share(term, "b")
