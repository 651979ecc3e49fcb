"""Test FUSE structure layouts against the kernel's sizes, and the logic that needs no I/O."""

import errno
import stat

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_storage.errors import Corruption, Fenced, NoSpace, NotFound
from curve_storage.fuse import abi
from curve_storage.fuse.buffers import BufferLease, SlabPool
from curve_storage.fuse.dispatch import encode_attributes, encode_entries, errno_for
from curve_storage.fuse.handshake import MAX_WRITE, SessionParameters, negotiate
from curve_storage.fuse.ops import Attributes, DirectoryEntry


@pytest.mark.parametrize(
    ("layout", "size"),
    [
        (abi.IN_HEADER, 40), (abi.OUT_HEADER, 16), (abi.ATTR, 88), (abi.ATTR_OUT_HEAD, 16), (abi.ENTRY_OUT_HEAD, 40),
        (abi.INIT_OUT, 64), (abi.IO_IN, 40), (abi.WRITE_REPLY, 24), (abi.SETATTR_IN, 88), (abi.OPEN_OUT, 16),
        (abi.FALLOCATE_IN, 32), (abi.STATFS_OUT, 80), (abi.DIRENT, 24), (abi.NOTIFY_INVAL_INODE, 24),
        (abi.FSYNC_IN, 16), (abi.FLUSH_IN, 24), (abi.RELEASE_IN, 24),
    ],
)  # fmt: skip
def test_layouts_have_the_kernels_sizes(layout: object, size: int) -> None:
    assert layout.size == size  # type: ignore[attr-defined]


def init_request(minor: int, flags: int) -> bytes:
    return abi.INIT_IN.pack(7, minor, 131072, flags & 0xFFFFFFFF) + abi.INIT_IN_FLAGS2.pack(flags >> 32) + bytes(44)


def test_init_negotiates_features_that_both_sides_support() -> None:
    offered = (
        abi.Init.ASYNC_DIO | abi.Init.MAX_PAGES | abi.Init.INIT_EXT | abi.Init.HAS_RESEND | abi.Init.WRITEBACK_CACHE
    )
    facts, reply = negotiate(init_request(40, offered))
    assert facts.supports_resend and facts.minor == 40
    fields = abi.INIT_OUT.unpack(reply)
    granted = fields[3] | fields[10] << 32
    assert granted == facts.flags == int(offered & ~abi.Init.WRITEBACK_CACHE)
    assert fields[6] == MAX_WRITE and fields[8] == MAX_WRITE // 4096


def test_init_disables_resend_on_older_kernels_and_rejects_unsupported_ones() -> None:
    facts, _ = negotiate(init_request(36, int(abi.Init.INIT_EXT | abi.Init.ASYNC_DIO)))
    assert not facts.supports_resend
    without_extension, _ = negotiate(init_request(34, int(abi.Init.ASYNC_DIO) | int(abi.Init.HAS_RESEND)))
    assert not without_extension.supports_resend, "flags2 means nothing without INIT_EXT"
    with pytest.raises(OSError, match=r"7\.27"):
        negotiate(init_request(27, 0))


def test_session_parameters_round_trip_through_a_dict() -> None:
    facts = SessionParameters(minor=41, flags=int(abi.Init.HAS_RESEND), max_write=MAX_WRITE)
    assert msgspec.json.decode(msgspec.json.encode(facts), type=SessionParameters) == facts


def test_file_attributes_are_encoded_in_the_kernel_layout() -> None:
    fields = abi.ATTR.unpack(encode_attributes(Attributes(inode=2, mode=stat.S_IFREG | 0o600, size=4097, time=1.5)))
    assert fields[:6] == (2, 4097, 9, 1, 1, 1)
    assert fields[6] == 500_000_000 and fields[9] == stat.S_IFREG | 0o600


def test_directory_entries_are_whole_and_padded() -> None:
    entries = [DirectoryEntry(name, 2, stat.S_IFREG) for name in (b"a", b"12345678", b"longer-name")]
    everything = encode_entries(entries, 5, 4096)
    assert len(everything) == (24 + 8) + (24 + 8) + (24 + 16)
    assert abi.DIRENT.unpack_from(everything) == (2, 6, 1, 8)
    assert encode_entries(entries, 5, 70) == everything[:64]
    assert encode_entries(entries, 0, 10) == b""


@pytest.mark.parametrize(
    ("error", "number"),
    [
        (OSError(errno.EROFS, ""), errno.EROFS), (NoSpace("full"), errno.ENOSPC), (NotFound("x"), errno.ENOENT),
        (Fenced("x"), errno.EIO), (Corruption("x"), errno.EIO), (ValueError("x"), errno.EIO),
    ],
)  # fmt: skip
def test_exceptions_map_to_errno_values(error: Exception, number: int) -> None:
    assert errno_for(error) == number


class TestSlabPool:
    def test_small_requests_share_a_slab(self) -> None:
        pool = SlabPool(MAX_WRITE, 2)
        leases = []
        for _ in range(300):
            assert pool.next_buffer() is not None
            leases.append(pool.take(4096))
        addresses = {id(lease.data.obj) for lease in leases}
        assert len(addresses) == 2, "256 pages fit into one slab before its remaining space is too small"

    def test_extra_slab_is_freed_when_it_is_no_longer_needed(self) -> None:
        pool = SlabPool(MAX_WRITE, 2)
        pool.grow()
        leases = []
        while pool.next_buffer() is not None:
            leases.append(pool.take(MAX_WRITE))
        assert (len(leases), pool.extra_slabs) == (6, 1)
        for lease in leases:
            lease.release()
        assert pool.extra_slabs == 0

    def test_exhausted_buffer_pool_recovers_after_release(self) -> None:
        pool = SlabPool(MAX_WRITE, 2)
        leases = []
        while pool.next_buffer() is not None:
            leases.append(pool.take(MAX_WRITE))
        assert len(leases) == 4
        leases.pop().release()
        assert pool.next_buffer() is None, "the slab is shared with another request"
        leases.pop().release()
        assert pool.next_buffer() is not None

    @given(st.lists(st.tuples(st.integers(1, MAX_WRITE), st.booleans(), st.randoms()), max_size=120))
    def test_no_two_live_leases_overlap(self, steps: list[tuple[int, bool, object]]) -> None:
        pool = SlabPool(MAX_WRITE, 3)
        live: list[tuple[BufferLease, bytes]] = []
        for number, (size, release, chooser) in enumerate(steps):
            if pool.next_buffer() is not None:
                lease = pool.take(size)
                assert len(lease.data) == size
                mark = number.to_bytes(4, "little")
                lease.data[: min(4, size)] = mark[: min(4, size)]
                lease.data[-1] = number & 0xFF
                live.append((lease, mark))
            if release and live:
                lease, mark = live.pop(chooser.randrange(len(live)))  # type: ignore[attr-defined]
                head = bytes(lease.data[: min(4, len(lease.data) - 1)])
                assert head == mark[: len(head)] and lease.data[-1] == mark[0]
                lease.release()
        for lease, _ in live:
            lease.release()
        for _ in range(6):
            assert pool.next_buffer() is not None
            pool.take(MAX_WRITE)
