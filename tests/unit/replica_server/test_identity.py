"""Test the disk identity, the cluster token and the address book of a replica server."""

import os
from pathlib import Path

import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import Corruption, FailedPrecondition, InUse, Unauthenticated
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.replica_server.daemon import ReplicaDaemon
from curve_storage.replica_server.disk import identity, lost_members
from curve_storage.replica_server.disk.address_book import AddressBook
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import add_checksum, verify_checksum, write_atomic
from curve_storage.wire.token import Keyring, TokenVerifier


def test_disk_identity_is_created_on_first_start_and_kept_on_restart(tmp_path: Path) -> None:
    data = tmp_path / "new" / "data"
    first = identity.load(data)
    assert not first.registered
    assert identity.load(data) == first, "a restart before registration must keep the UUID"
    registered = first.registered_as(7, "s3cret", "cluster", where="here")
    identity.save(data, registered)
    assert identity.load(data) == registered
    assert (registered.chunkserver_id, registered.secret, registered.cluster_id) == (7, "s3cret", "cluster")
    assert os.stat(data / identity.FILE).st_mode & 0o077 == 0, "only the owner may read the secret"


def test_non_empty_data_directory_without_an_identity_is_refused(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    identity.load(tmp_path)
    other = tmp_path / "other"
    other.mkdir()
    (other / "holiday.jpg").write_bytes(b"precious")
    with pytest.raises(FailedPrecondition, match=r"holiday\.jpg"):
        identity.load(other)
    assert os.listdir(other) == ["holiday.jpg"]


def test_corrupt_disk_identity_is_rejected(tmp_path: Path) -> None:
    identity.save(tmp_path, identity.DiskIdentity("uuid", 7, "secret", "cluster"))
    path = tmp_path / identity.FILE
    text = path.read_text()
    for damaged in (text.replace("7", "8"), text[:-9], "", "[]", "{}", "null", text.replace("secret", "Secret", 1)):
        path.write_text(damaged)
        mirrored_file.mirror_path(path).write_text(damaged)
        with pytest.raises(Corruption, match="damaged"):
            identity.load(tmp_path)
    body = mirrored_file.encode({"version": 99, "uuid": "u"})
    path.write_bytes(body)
    with pytest.raises(FailedPrecondition, match="format 99"):
        identity.load(tmp_path)


@pytest.mark.medium
def test_any_flipped_bit_of_the_identity_is_repaired_from_its_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Skip fsync, because the test writes thousands of files.
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
    mine = identity.DiskIdentity("uuid", 7, "secret", "cluster")
    identity.save(tmp_path, mine)
    path = tmp_path / identity.FILE
    good = path.read_bytes()
    for target in (path, mirrored_file.mirror_path(path)):
        for bit in range(8 * len(good)):
            corrupted = bytearray(good)
            corrupted[bit // 8] ^= 1 << bit % 8
            target.write_bytes(corrupted)
            assert identity.load(tmp_path) == mine
            assert target.read_bytes() == good
    for target in (path, mirrored_file.mirror_path(path)):
        target.unlink()
        assert identity.check(tmp_path, mine) == [str(target)]
        assert identity.check(tmp_path, mine) == []


def test_disk_with_another_cluster_or_server_id_is_refused() -> None:
    mine = identity.DiskIdentity("uuid", 7, "secret", "one")
    assert mine.registered_as(7, "", "one", where="here") == mine
    with pytest.raises(FailedPrecondition, match="belongs to cluster one"):
        mine.registered_as(7, "secret", "two", where="here")
    with pytest.raises(FailedPrecondition, match="is chunkserver 7"):
        mine.registered_as(8, "secret", "one", where="here")


def test_data_directory_is_locked_by_one_process(tmp_path: Path) -> None:
    held = identity.lock(tmp_path)
    with pytest.raises(InUse):
        identity.lock(tmp_path)
    os.close(held)
    os.close(identity.lock(tmp_path))


def test_checksummed_files_are_read_intact_or_rejected(tmp_path: Path) -> None:
    encoded = add_checksum(b"12345678", b"body")
    assert verify_checksum(b"12345678", encoded, where="x") == b"body"
    for position in range(len(encoded)):
        broken = bytearray(encoded)
        broken[position] ^= 1
        with pytest.raises(Corruption):
            verify_checksum(b"12345678", bytes(broken), where="x")
        with pytest.raises(Corruption):
            verify_checksum(b"12345678", encoded[:position], where="x")
    path = tmp_path / "file"
    write_atomic(path, b"one")
    write_atomic(path, b"two")
    assert path.read_bytes() == b"two"
    assert os.listdir(tmp_path) == ["file"]


def test_cluster_token_is_renewed_periodically_and_after_key_rotation(tmp_path: Path) -> None:
    clock = ManualClock()
    keyring = Keyring.generate()
    file = tmp_path / "keyring"
    keyring.save(file)
    token = ClusterToken(Keyring.load(file, clock), clock)
    verifier = TokenVerifier(Keyring.load(file, clock), clock)
    first = token()
    assert token() is first
    assert verifier.verify(first).cluster
    clock.advance(700)
    second = token()
    assert second != first
    keyring.active, keyring.keys["k2"] = "k2", os.urandom(32)
    keyring.save(file)
    clock.advance(2)
    third = token()
    assert third != second
    assert verifier.verify(third).cluster
    for _ in range(20):
        clock.advance(500)
        assert verifier.verify(token()).cluster


def test_addresses_survive_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    book = AddressBook(path)
    assert book.address(1) is None
    book.update({1: "a:1", 2: "b:2"})
    book.update({2: "b:3"})
    again = AddressBook(path)
    assert (again.address(1), again.address(2), again.address(3)) == ("a:1", "b:3", None)
    path.write_text("{broken")
    assert AddressBook(path).address(1) is None


def test_bit_flip_in_the_address_book_never_yields_a_wrong_address(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    known = {1: "10.0.0.1:8200", 12: "10.0.0.2:8200", 3: "10.0.0.3:8200"}
    AddressBook(path).update(known)
    good = path.read_bytes()
    assert AddressBook(path).address(12) == "10.0.0.2:8200"
    for bit in range(8 * len(good)):
        corrupted = bytearray(good)
        corrupted[bit // 8] ^= 1 << bit % 8
        path.write_bytes(corrupted)
        book = AddressBook(path)
        assert [book.address(node) for node in range(40)] == [None] * 40
    book.update(known)
    assert path.read_bytes() == good


def test_reused_address_resolves_to_its_current_owner(tmp_path: Path) -> None:
    """A chunkserver with a new disk registers at its old address, and must not receive frames for the old ID."""
    book = AddressBook(tmp_path / "addresses.json")
    book.update({1: "a:8200", 2: "b:8200"})
    book.update({5: "a:8200"})
    assert book.address(1) is None and book.address(5) == "a:8200" and book.address(2) == "b:8200"
    assert AddressBook(tmp_path / "addresses.json").address(1) is None


def test_a_cluster_token_signed_while_the_clock_was_wrong_is_replaced() -> None:
    """Otherwise all peers would reject the chunkserver until the token's next renewal."""
    keyring = Keyring.generate()

    class Wrong(ManualClock):
        ahead = -100_000.0

        def wall(self) -> float:
            return super().wall() + self.ahead

    clock = Wrong()
    right = ManualClock()
    token = ClusterToken(keyring, clock)
    verifier = TokenVerifier(keyring, right)
    with pytest.raises(Unauthenticated):
        verifier.verify(token())
    clock.ahead = 0.0
    assert verifier.verify(token()).cluster
    assert token() is token()
    clock.ahead = 5000.0
    token()
    clock.ahead = 0.0
    assert verifier.verify(token()).expires < right.wall() + 86500


async def test_chunkserver_uses_the_last_known_cluster_time_when_it_starts_without_an_mds(tmp_path: Path) -> None:
    """Tokens that were valid then must stay valid, because they cannot be renewed."""
    clock = ManualClock()

    async def opened() -> ReplicaDaemon:
        config = DaemonConfig(
            name="cs", data=tmp_path / "data", listen="127.0.0.1:0", http="127.0.0.1:0", mds=["127.0.0.1:1"], zone="z"
        )
        made = ReplicaDaemon(config, "chunkserver", mds_pb2.POOL_KIND_BLOCK, missing=lambda: None, clock=clock)
        await made.open()
        return made

    first = await opened()
    told = int(clock.wall() * 1000)
    mark = mds_pb2.MetadataMark(cluster_id="c", term=1, stamp=1)
    assert first.mark.needs_update(mark, told)
    await first.mark.store(mark, told)
    assert not first.mark.needs_update(mark, told + 599_000) and first.mark.needs_update(mark, told + 600_000)
    await first.stop()
    clock.advance(5000)
    second = await opened()
    clock.advance(5000)
    assert second.cluster_clock.wall() * 1000 < told + 60_000
    await second.stop()


def test_lost_members_are_stored_and_a_damaged_file_names_none(tmp_path: Path) -> None:
    assert lost_members.LostMembers(tmp_path).add([2, 3])
    assert not lost_members.LostMembers(tmp_path).add([3])
    path = tmp_path / lost_members.FILE
    path.write_bytes(path.read_bytes().replace(b"3", b"1"))
    assert not lost_members.LostMembers(tmp_path).ids
