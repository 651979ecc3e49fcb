"""Test the cipher of file contents, and the encrypted files on a node's disk."""

import hmac
import random
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from curve_storage.fs.client.cache.cache_directory import CacheLimits
from curve_storage.fs.client.cache.cached_file import CacheOwner
from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.cipher import SLICE, FileCipher, decrypted_size
from curve_storage.fs.client.data import staging
from curve_storage.fs.protocol.model import ENCRYPTION_UNIT, OBJECT_SIZE, PIECE_SIZE, Inode, encrypted_size
from curve_storage.units import MAX_OBJECT_SIZE, MiB
from curve_storage.volumehost.worker import saved_requests

KEY = bytes(range(32))
CIPHER = FileCipher(KEY)
SECRET = b"a secret line\n"
STORED_UNIT = encrypted_size(ENCRYPTION_UNIT)


def secret(length: int) -> bytes:
    return (SECRET * (length // len(SECRET) + 1))[:length]


def reveals(directory: Path) -> bool:
    return any(SECRET in path.read_bytes() for path in directory.iterdir())


def flipped(data: bytes, position: int) -> bytes:
    return data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


@pytest.mark.parametrize("length", [1, ENCRYPTION_UNIT, 2 * ENCRYPTION_UNIT + 5])
def test_slice_has_the_documented_format(length: int) -> None:
    data = secret(length)
    message = CIPHER.new_message(SLICE)
    # This is HKDF as RFC 5869 defines it for one block of output.
    key = hmac.digest(hmac.digest(message.salt, KEY, "sha256"), b"curve slice\x01", "sha256")
    expected = b""
    for number, at in enumerate(range(0, length, 16384)):
        gcm = Cipher(algorithms.AES(key), modes.GCM(number.to_bytes(12))).encryptor()
        expected += gcm.update(data[at : at + 16384]) + gcm.finalize() + gcm.tag
    buffer = memoryview(bytearray(encrypted_size(length)))
    message.encrypt_into(memoryview(data), 0, buffer)
    assert message.encrypt(data) == buffer == expected
    assert message.decrypt_in_place(buffer, 0, length) == data
    assert message.encrypt(data[ENCRYPTION_UNIT:], ENCRYPTION_UNIT) == expected[STORED_UNIT:]
    assert decrypted_size(len(expected)) == length and encrypted_size(OBJECT_SIZE) == MAX_OBJECT_SIZE
    assert CIPHER.new_message(SLICE).encrypt(data) != expected


def test_units_cannot_be_changed_moved_dropped_or_used_for_another_purpose() -> None:
    length = 2 * ENCRYPTION_UNIT
    message = CIPHER.new_message(SLICE)
    units = message.encrypt(bytes(length))
    first, second = units[:STORED_UNIT], units[STORED_UNIT:]
    assert CIPHER.existing_message(message.salt, SLICE).decrypt(second, ENCRYPTION_UNIT, ENCRYPTION_UNIT) == bytes(
        16384
    )
    for forged in (second + first, first, first + first, flipped(units, 5), flipped(units, len(units) - 1), b""):
        assert message.decrypt(forged, 0, length) is None
        assert message.decrypt_in_place(memoryview(bytearray(forged)), 0, length) is None
    for cipher, purpose in ((CIPHER, b"other"), (FileCipher(bytes(32)), SLICE)):
        assert cipher.existing_message(message.salt, purpose).decrypt(units, 0, length) is None


def test_staging_file_matches_a_model_in_the_next_process_too(tmp_path: Path) -> None:
    rng = random.Random(1)
    model = bytearray(secret(200_000))
    file = staging.open_staging_file(tmp_path, 7, 1, CIPHER)
    file.write(0, memoryview(bytes(model)), 1)
    for _ in range(30):
        length = rng.choice((1, 4096, ENCRYPTION_UNIT, rng.randrange(1, 70_000)))
        start = rng.randrange(len(model) - length)
        data = secret(length) if length % 2 else rng.randbytes(length)
        file.write(start, memoryview(data), 1)
        model[start : start + length] = data
    file.mark_committed(10)
    file.write(0, memoryview(b"torn"), 1)
    file.close()
    path = tmp_path / "7.1"
    path.write_bytes(path.read_bytes()[:-1])
    (file,) = staging.load_all(tmp_path, CIPHER)[7]
    file.check_recovered()
    assert list(file.extents.runs()) == [(10, len(model))] and not reveals(tmp_path)
    for _ in range(30):
        start, end = sorted(rng.sample(range(10, len(model) + 1), 2))
        assert file.read_verified(start, end - start) == model[start:end]
        assert b"".join(data for _, data in file.unverified_parts(start, end)) == model[start:end]
    file.close()


def test_changed_staging_file_is_never_read(tmp_path: Path) -> None:
    file = staging.open_staging_file(tmp_path, 7, 1, CIPHER)
    path = tmp_path / "7.1"
    file.write(0, memoryview(secret(100)), 1)
    (tmp_path / "8.1").write_bytes(path.read_bytes())
    path.write_bytes(flipped(path.read_bytes(), 60))
    for each in (file, staging.open_staging_file(tmp_path, 8, 1, CIPHER)):
        with pytest.raises(OSError, match="corrupt"):
            each.unverified_parts(0, 100)
        each.close()


def version(number: int, size: int) -> Inode:
    return Inode(7, 0, 0, 0, 1, 0, 0, 0, size, version=number, last_slice_seq=number, stored_bytes=size)


def open_cache(directory: Path, mount: int, cipher: FileCipher | None = CIPHER) -> DiskCache:
    return DiskCache(directory, CacheLimits(64 * MiB, 0), CacheOwner("one", mount, cipher))


async def write(cache: DiskCache, number: int, old: bytes, start: int, data: bytes) -> bytes:
    new = old[:start].ljust(start, b"\0") + data + old[start + len(data) :]
    before, after = version(number, len(old)), version(number + 1, len(new))
    await cache.on_written(before, after, [(start, start + len(data))], lambda at, size: new[at : at + size])
    return new


@pytest.mark.parametrize("cipher", [None, CIPHER], ids=["plain", "encrypted"])
async def test_cache_follows_writes_and_serves_the_next_mount(tmp_path: Path, cipher: FileCipher | None) -> None:
    rng = random.Random(2)
    cache = open_cache(tmp_path, 1, cipher)
    content = await write(cache, 0, b"", 0, secret(PIECE_SIZE + 100))
    for number in range(1, 30):
        start = rng.choice((rng.randrange(len(content)), len(content), len(content) + 1000))
        content = await write(cache, number, content, start, secret(rng.choice((20, 5000, 70_000))))
        start, end = sorted(rng.sample(range(len(content) + 1), 2))
        assert await cache.read(version(number + 1, len(content)), start, end) == content[start:end]
    cache.stop()
    cache = open_cache(tmp_path, 2, cipher)
    assert await cache.read(version(30, len(content)), 0, len(content)) == content
    assert reveals(tmp_path) == (cipher is None)
    cache.stop()


async def test_outdated_changed_or_moved_pieces_are_cache_misses(tmp_path: Path) -> None:
    cache = open_cache(tmp_path, 1)
    path = tmp_path / "7"
    size = 2 * PIECE_SIZE
    content = await write(cache, 0, b"", 0, secret(size))
    outdated = path.read_bytes()
    content = await write(cache, 1, content, 0, b"new")
    current = path.read_bytes()
    half = len(outdated) // 2
    for stored in (outdated, flipped(current, 2), flipped(current, 100), current[half:] + current[:half], current[:-1]):
        path.write_bytes(stored)
        assert await cache.read(version(2, size), 0, size) is None
    path.write_bytes(current)
    assert await cache.read(version(2, size), 0, size) == content
    cache.stop()


def test_saved_requests_are_encrypted_and_discarded_without_the_key(tmp_path: Path) -> None:
    requests = [secret(40), secret(MiB)]
    saved_requests.save(tmp_path, requests, CIPHER)
    assert not reveals(tmp_path)
    assert saved_requests.take(tmp_path, CIPHER) == requests and not list(tmp_path.iterdir())
    saved_requests.save(tmp_path, requests, CIPHER)
    assert not saved_requests.take(tmp_path) and not saved_requests.take(tmp_path, CIPHER)
