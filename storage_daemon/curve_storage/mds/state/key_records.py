"""The key record of an encrypted volume or file system: its wrapped data key, in the form that is kept outside etcd.

A volume's record is in every copyset with one of its chunks, and that of a file system in partition 0 and in dumps.
It is a version (u64, big-endian) followed by a `WrappedKey` as MessagePack. The servers only compare records.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from curve_storage.crypto.encryption import WrappedKey
from curve_storage.errors import Corruption
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord

_VERSION_BYTES: Final = 8


def encode(record: EntryRecord | FilesystemRecord) -> bytes:
    """Serialize the encrypted data key of a volume or file system with its version, for storage outside etcd.

    The result is called a key record. It is empty if the volume or file system is not encrypted.
    """
    if record.data_key is None:
        return b""
    # `previous` names the former master key until the copies outside etcd have been replaced. A copy does not need it.
    return record.key_version.to_bytes(_VERSION_BYTES) + msgspec.msgpack.encode(replace(record.data_key, previous=""))


def decode(key_record: bytes) -> WrappedKey:
    """Return the data key in a key record. Raises Corruption."""
    try:
        return msgspec.msgpack.decode(key_record[_VERSION_BYTES:], type=WrappedKey)
    except msgspec.DecodeError as error:
        raise Corruption(f"the key record of a file system is invalid: {error}", todo="Use another dump") from error


def merge[RecordT: (EntryRecord, FilesystemRecord)](record: RecordT, key_record: bytes) -> RecordT:
    """Return the record of a volume or file system, updated with the data key in `key_record` if that is newer."""
    # The version comes first and is big-endian, so comparing the bytes compares the versions.
    if key_record <= encode(record):
        return record
    return replace(record, data_key=decode(key_record), key_version=int.from_bytes(key_record[:_VERSION_BYTES]))
