"""Encrypt and decrypt the blocks of a volume with AES-256-XTS (IEEE 1619). See docs/development/formats.md.

The tweak is the number of a data unit in the volume. Setting it costs more than encrypting a block, so a unit has
several blocks. XTS does not chain: a block within a unit is processed behind a prefix whose output is discarded.

For example, a unit has 32 KiB, so the block at offset 40 KiB lies 8 KiB into unit 1. It is encrypted as the last third
of a 12 KiB input. Its ciphertext depends only on its own data and position, so the first 8 KiB may be anything.
"""

from collections.abc import Callable
from typing import Any, Final

from curve_storage.client.copyset_client import Buffer
from curve_storage.system.syscalls import disable_core_dumps
from curve_storage.units import BLOCK_SIZE, KiB

UNIT_BYTES: Final = 32 * KiB
"""The size of a data unit. It is part of the stored format."""
_SPARE_BYTES: Final = 16
"""`update_into` requires room for one more AES block than it writes."""
_ZERO_BLOCK: Final = bytes(BLOCK_SIZE)


class VolumeCipher:
    """The cipher of one volume. Offsets are those in the volume, and all ranges must consist of whole blocks.

    It is not thread-safe. Creating one disables the core dumps of the process.
    """

    def __init__(self, key: bytes) -> None:
        # Each volume has a process of its own, and those of plain volumes should not pay for this library.
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        disable_core_dumps()
        self.key = key
        aes = algorithms.AES(key)
        self._for_unit: Callable[[int], Any] = lambda unit: Cipher(aes, modes.XTS(unit.to_bytes(16, "little")))
        self._input = memoryview(bytearray(UNIT_BYTES))
        self._output = memoryview(bytearray(UNIT_BYTES + _SPARE_BYTES))

    def encrypt(self, offset: int, data: Buffer) -> memoryview:
        """Return the ciphertext of `data`, which has the same length."""
        return self._transform(offset, memoryview(data), encrypt=True)

    def decrypt(self, offset: int, data: Buffer) -> memoryview:
        """Return the plaintext of `data`. A block of zeros was never written or was discarded, and stays as it is."""
        stored = memoryview(data)
        plain = self._transform(offset, stored, encrypt=False)
        # Only a block whose first byte is 0 can be all zeros, so compare just those.
        first_bytes = stored[::BLOCK_SIZE].tobytes()
        block = first_bytes.find(0)
        while block >= 0:
            start = block * BLOCK_SIZE
            if stored[start : start + BLOCK_SIZE].tobytes() == _ZERO_BLOCK:
                plain[start : start + BLOCK_SIZE] = _ZERO_BLOCK
            block = first_bytes.find(0, block + 1)
        return plain

    def decrypting(
        self, offset: int, done: Callable[[Buffer, BaseException | None], None]
    ) -> Callable[[Buffer, BaseException | None], None]:
        """Return a callback for a read at `offset`, which passes the plaintext or the error on to `done`."""
        return lambda data, error: done(self.decrypt(offset, data) if error is None else data, error)

    def _transform(self, offset: int, data: memoryview, *, encrypt: bool) -> memoryview:
        """Encrypt or decrypt a range unit by unit. Only its first unit can have a prefix that is not in the range."""
        unit, prefix = divmod(offset, UNIT_BYTES)
        length = len(data)
        done = 0
        result = memoryview(bytearray(length + _SPARE_BYTES))
        while done < length:
            cipher = self._for_unit(unit)
            size = min(length - done, UNIT_BYTES - prefix)
            context = cipher.encryptor() if encrypt else cipher.decryptor()
            # OpenSSL takes the input of each call for a whole unit, so the prefix cannot be passed separately.
            if prefix:
                self._input[prefix : prefix + size] = data[:size]
                context.update_into(self._input[: prefix + size], self._output)
                result[:size] = self._output[prefix : prefix + size]
            else:
                context.update_into(data[done : done + size], result[done:])
            unit += 1
            prefix = 0
            done += size
        return result[:length]
