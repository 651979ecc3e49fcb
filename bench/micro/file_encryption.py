"""Compare sizes of the unit that one tag authenticates in an encrypted file system, and two ways to decrypt."""

import argparse
import os
import time
from collections.abc import Callable

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from curve_storage.fs.client.cipher import SLICE, FileCipher
from curve_storage.fs.protocol.model import ENCRYPTION_UNIT, OBJECT_SIZE, TAG_BYTES
from curve_storage.system import allocator
from curve_storage.units import BLOCK_SIZE, GiB, KiB, MiB

_UNITS = (4 * KiB, 16 * KiB, 64 * KiB)
_PIB = 1 << 50
_READ_AHEAD_OBJECTS = 5


def _microseconds(work: Callable[[], object], rounds: int) -> float:
    """Return the least CPU time that one call has taken."""
    times = []
    for _ in range(rounds):
        started = time.process_time()
        work()
        times.append(time.process_time() - started)
    return min(times) * 1e6


def _row(unit: int, rounds: int) -> str:
    gcm = AESGCM(os.urandom(32))
    stored = unit + TAG_BYTES
    plain = memoryview(bytearray(MiB))
    encrypted = memoryview(bytearray(MiB // unit * stored))

    def encrypt() -> None:
        for n in range(MiB // unit):
            gcm.encrypt_into(n.to_bytes(12), plain[n * unit :][:unit], None, encrypted[n * stored :][:stored])

    def decrypt() -> None:
        for n in range(MiB // unit):
            gcm.decrypt_into(n.to_bytes(12), encrypted[n * stored :][:stored], None, plain[n * unit :][:unit])

    encryption = _microseconds(encrypt, rounds)
    decryption = _microseconds(decrypt, rounds)
    return (
        f"{unit // KiB:>4} KiB  {encryption:14.0f}  {decryption:14.0f}  {decryption * unit / MiB:15.1f}  "
        f"{(unit + BLOCK_SIZE) // KiB:>17}  {_PIB // unit * TAG_BYTES // GiB:>19,}"
        + "   ENCRYPTION_UNIT"
        * (unit == ENCRYPTION_UNIT)
    )


def _compare_buffers(rounds: int) -> str:
    """Decrypt as many objects as a mount reads ahead, into new buffers and in place. Both include their arrival."""
    message = FileCipher(os.urandom(32)).new_message(SLICE)
    stored = message.encrypt(bytes(OBJECT_SIZE))
    buffers = [memoryview(bytearray(stored)) for _ in range(_READ_AHEAD_OBJECTS)]

    def measure(decrypt: Callable[[memoryview, int, int], object]) -> float:
        def read() -> None:
            results = []
            for buffer in buffers:
                buffer[:] = stored
                results.append(decrypt(buffer, 0, OBJECT_SIZE))

        return _microseconds(read, rounds) * MiB / (len(buffers) * OBJECT_SIZE)

    new = measure(message.decrypt)
    in_place = measure(message.decrypt_in_place)
    return f"µs/MiB to decrypt objects into new buffers: {new:.0f}, in place: {in_place:.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.file_encryption", description=__doc__)
    parser.add_argument("--rounds", type=int, default=50)
    rounds = parser.parse_args().rounds
    allocator.reuse_large_buffers()
    print("    UNIT  encrypt µs/MiB  decrypt µs/MiB  decrypt µs/unit  KiB per 4 KiB read  GiB of tags per PiB")
    for unit in _UNITS:
        print(_row(unit, rounds))
    print(_compare_buffers(rounds))


if __name__ == "__main__":
    main()
