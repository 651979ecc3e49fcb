"""Test that `curve key list` calls a key unused, and `prune` removes it, only if all its uses were counted."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_storage.cli.commands import key
from curve_storage.crypto import keyring
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import NoBackupStore, Unavailable
from curve_storage.proto.backups_pb2 import ListKeysReply
from curve_storage.proto.mds_pb2 import KeyUses


@pytest.mark.parametrize(
    ("use", "doubt", "backups", "state"),
    [
        ({}, "", ListKeysReply(), "unused"),
        ({}, "", NoBackupStore("there is no store"), "unused"),
        ({}, "", Unavailable("the service is not running"), "unknown"),
        ({}, "", ListKeysReply(unreadable=1), "unknown"),
        ({}, "the MDS has no pool", ListKeysReply(), "unknown"),
        ({}, "", ListKeysReply(keys=[{"key": "k1", "metadata_backups": 1}]), "needed"),
        ({}, "", ListKeysReply(keys=[{"key": "k1", "replications": 1}]), "needed"),
        ({"deleted_volumes": 1}, "", ListKeysReply(), "needed"),
        ({"volumes": 1, "missing": True, "active": True}, "", ListKeysReply(), "missing"),
    ],
)
async def test_state_of_a_key(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, use: dict[str, Any], doubt: str, backups: object, state: str
) -> None:
    admin = SimpleNamespace(ListKeys=AsyncMock(return_value=KeyUses(keys=[{"key": "k1", **use}], doubt=doubt)))
    service = SimpleNamespace(ListKeys=AsyncMock(side_effect=[backups, backups]))
    monkeypatch.setattr(key, "connect_mds", lambda _: nullcontext(SimpleNamespace(admin=admin)))
    monkeypatch.setattr(key, "load_client_config", lambda _: SimpleNamespace(tls=None))
    monkeypatch.setattr(key, "BackupClient", lambda *_: SimpleNamespace(rpc=service))
    (row,), doubts = await key._collect(None)
    assert (row["state"], bool(doubts)) == (state, state == "unknown")
    assert all(isinstance(column.cell(row), str) for column in key.COLUMNS)

    (current := tmp_path / "keys.json").write_text(Keyring("k2", {"k1": b"1" * 32, "k2": b"2" * 32}).encode())
    await asyncio.to_thread(key.prune, tmp_path / "pruned.json", current)
    assert list(keyring.load(tmp_path / "pruned.json").keys) == (["k2"] if state == "unused" else ["k1", "k2"])
