"""Test the signatures of tickets while the keyring is rotated."""

from pathlib import Path

import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import PermissionDenied
from curve_storage.wire import tickets
from curve_storage.wire.token import Keyring, TokenClaims

READER = TokenClaims("filesystem", 1, 5, "r", 0.0)
TICKET = tickets.Ticket(1, 2, 3, 4, 5, 6, 4096, 100, 9.0)


def test_ticket_is_valid_for_as_long_as_its_key_is_in_the_keyring(tmp_path: Path) -> None:
    path = tmp_path / "keyring"
    clock = ManualClock()
    keys = {"k1": b"1" * 32, "k2": b"2" * 32}
    Keyring("k1", {"k1": keys["k1"]}).save(path)
    issuer = Keyring.load(path, clock)
    chunkserver = Keyring.load(path, clock)
    old = tickets.sign(TICKET, issuer, READER)
    Keyring("k2", keys).save(path)
    clock.advance(2)
    new = tickets.sign(TICKET, issuer, READER)
    assert [tickets.verify(each, chunkserver, READER).length for each in (old, new)] == [100, 100]
    Keyring("k2", {"k2": keys["k2"]}).save(path)
    clock.advance(2)
    assert tickets.verify(new, chunkserver, READER).length == 100
    with pytest.raises(PermissionDenied):
        tickets.verify(old, chunkserver, READER)


def test_unsigned_ticket_is_valid_only_in_a_cluster_without_tokens() -> None:
    unsigned = tickets.sign(TICKET, None, None)
    assert tickets.verify(unsigned, None, None).offset == 4096
    with pytest.raises(PermissionDenied):
        tickets.verify(unsigned, Keyring.generate(), READER)
