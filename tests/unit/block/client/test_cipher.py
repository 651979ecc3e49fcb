"""Test the cipher of volumes against the standard."""

import random
import subprocess
import sys
from itertools import combinations

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from curve_storage.block.client.cipher import UNIT_BYTES, VolumeCipher
from curve_storage.units import BLOCK_SIZE

KEY = bytes.fromhex(
    "2718281828459045235360287471352662497757247093699959574966967627"
    "3141592653589793238462643383279502884197169399375105820974944592"
)
# IEEE 1619-2007, annex B, vectors 10 to 14: the data unit, and the start and end of its 512 bytes of ciphertext.
VECTORS = (
    (0xFF, "1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b", "c4f36ffda9fcea70b9c6e693e148c151"),
    (0xFFFF, "77a31251618a15e6b92d1d66dffe7b50b50bad552305ba0217a610688eff7e11", "a4f9e27b42af8100cb9d59cef9645803"),
    (0xFFFFFF, "e387aaa58ba483afa7e8eb469778317ecf4cf573aa9d4eac23f2cdf914e4e200", "2263a1eef52dd6888c309f5a7d712826"),
    (2**32 - 1, "bf53d2dade78e822a4d949a9bc6766b01b06a8ef70d26748c6a7fc36d80ae4c5", "4c82f335abb152c4a93411373aaa8220"),
    (2**40 - 1, "64497e5a831e4a932c09be3e5393376daa599548b816031d224bbf50a818ed23", "d609d273ad5b0d59631c531f6a0a57b9"),
)


def reference(unit: int, plain: bytes) -> bytes:
    """Encrypt one data unit as the standard defines it, from single AES blocks."""
    data_aes, tweak_aes = (Cipher(algorithms.AES(half), modes.ECB()).encryptor() for half in (KEY[:32], KEY[32:]))
    tweak = int.from_bytes(tweak_aes.update(unit.to_bytes(16, "little")), "little")
    result = bytearray()
    for start in range(0, len(plain), 16):
        masked = (int.from_bytes(plain[start : start + 16], "little") ^ tweak).to_bytes(16, "little")
        result += (int.from_bytes(data_aes.update(masked), "little") ^ tweak).to_bytes(16, "little")
        tweak = (tweak << 1) ^ ((1 << 128 | 0x87) if tweak >> 127 else 0)
    return bytes(result)


@pytest.mark.parametrize(("unit", "start", "end"), VECTORS)
def test_ciphertext_matches_the_vectors_of_ieee_1619(unit: int, start: str, end: str) -> None:
    plain = bytes(range(256)) * 16
    cipher = VolumeCipher(KEY)
    stored = cipher.encrypt(unit * UNIT_BYTES, plain)
    assert (stored[:32].hex(), stored[496:512].hex()) == (start, end)
    assert stored == reference(unit, plain) and cipher.decrypt(unit * UNIT_BYTES, stored) == plain


def test_every_range_of_blocks_in_three_units_matches_the_reference() -> None:
    size = 32768
    cipher = VolumeCipher(KEY)
    plain = random.Random(1).randbytes(3 * size)
    stored = b"".join(reference(7 + each, plain[each * size : (each + 1) * size]) for each in range(3))
    ranges = list(combinations(range(0, len(plain) + 1, BLOCK_SIZE), 2))
    # The results are compared afterwards, so they must not share a buffer.
    encrypted = [cipher.encrypt(7 * size + start, plain[start:end]) for start, end in ranges]
    decrypted = [cipher.decrypt(7 * size + start, stored[start:end]) for start, end in ranges]
    assert list(map(bytes, encrypted)) == [stored[start:end] for start, end in ranges]
    assert list(map(bytes, decrypted)) == [plain[start:end] for start, end in ranges]


def test_only_a_block_that_is_stored_as_zeros_reads_as_zeros() -> None:
    cipher = VolumeCipher(KEY)
    zeros = bytes(BLOCK_SIZE)
    almost = zeros[:-1] + b"1"
    written = bytes(cipher.encrypt(2 * BLOCK_SIZE, b"x" * BLOCK_SIZE))
    plain = bytes(cipher.decrypt(0, zeros + almost + written + zeros))
    assert plain[:BLOCK_SIZE] + plain[2 * BLOCK_SIZE :] == zeros + b"x" * BLOCK_SIZE + zeros
    assert cipher.encrypt(BLOCK_SIZE, plain[BLOCK_SIZE : 2 * BLOCK_SIZE]) == almost


def test_data_process_loads_the_library_and_disables_core_dumps_only_for_an_encrypted_volume() -> None:
    program = """
import ctypes, sys
import curve_storage.volumehost.volume_process, curve_storage.block.client.volume
from curve_storage.block.client.cipher import VolumeCipher
PR_GET_DUMPABLE = 3
for _ in range(2):
    print("cryptography" in sys.modules, ctypes.CDLL(None).prctl(PR_GET_DUMPABLE))
    VolumeCipher(bytes(range(64)))
"""
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert output.stdout.split() == ["False", "1", "True", "0"]
