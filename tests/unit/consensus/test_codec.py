"""Test the encoding of Raft batches, memberships and WAL record headers, and the expiry of peer notices."""

import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.entry import COMMAND, LogEntry, pack_membership, unpack_membership
from curve_storage.consensus.host.codec import BatchHeader, decode, decode_header, encode
from curve_storage.consensus.host.peers import Peers
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.raft.messages import APPEND, HEARTBEAT, NAMES, Message
from curve_storage.consensus.wal.record import HEADER_SIZE, RecordHeader, pack_header, unpack_header
from curve_storage.errors import Corruption, InvalidArgument, NewerVersion
from tests.unit.consensus.log_harness import opened

HEAD = BatchHeader(3, 9, 77, 0x8005)
U64 = st.integers(0, (1 << 64) - 1)


def fields(message: Message) -> tuple[object, ...]:
    entries = [
        (entry.index, entry.term, entry.kind, entry.header, bytes(entry.payload)) for entry in message.entries or ()
    ]
    return (
        message.kind, message.group, message.src, message.dst, message.term, message.index, message.log_term,
        message.commit, message.stamp, message.reject, message.hint, entries,
    )  # fmt: skip


@st.composite
def messages(draw: st.DrawFn) -> Message:
    index = draw(st.integers(0, 1 << 40))
    datas = draw(st.lists(st.tuples(st.binary(max_size=80), st.binary(max_size=300)), max_size=4))
    entries = [LogEntry(index + 1 + at, 5, COMMAND, header, payload) for at, (header, payload) in enumerate(datas)]
    return Message(
        draw(st.sampled_from(sorted(NAMES))), draw(U64), 3, 9, draw(U64), index, draw(U64), draw(U64), draw(U64),
        draw(st.booleans()), draw(U64), entries,
    )  # fmt: skip


@given(st.lists(messages(), max_size=6), st.integers(1, 2000))
def test_raft_batch_round_trips_across_any_number_of_frames(sent: list[Message], limit: int) -> None:
    found = []
    for meta, payload in encode(HEAD, sent, limit):
        head = decode_header(meta)
        assert (head.source, head.destination, head.incarnation, head.notice) == (3, 9, 77, 0x8005)
        found += decode(meta, memoryview(b"".join(payload)))
    assert [fields(message) for message in found] == [fields(message) for message in sent]


def test_encoder_does_not_copy_payload_buffers() -> None:
    data = bytearray(4096)
    ((_, payload),) = encode(
        HEAD, [Message(APPEND, 1, 3, 9, 1, entries=[LogEntry(1, 1, COMMAND, b"h", data)])], 1 << 20
    )
    assert payload[0] is data


@pytest.mark.parametrize("sizes", [(1 << 20, 4096), (4096,) * 64, (200 << 10, 100 << 10, 1 << 20), (30 << 10, 8192)])
def test_small_received_entry_does_not_keep_a_much_larger_frame_in_memory(sizes: tuple[int, ...]) -> None:
    sent = [
        Message(APPEND, group, 3, 9, 1, entries=[LogEntry(1, 1, COMMAND, b"h", b"x" * size)])
        for group, size in enumerate(sizes)
    ]
    ((meta, payload),) = encode(HEAD, sent, 1 << 22)
    for message, size in zip(decode(meta, memoryview(b"".join(payload))), sizes, strict=True):
        assert message.entries
        data = message.entries[0].payload
        held = len(data.obj) if isinstance(data, memoryview) else len(data)
        assert len(data) == size and held <= 9 * size, f"{size} bytes hold a buffer of {held}"


def test_heartbeats_of_many_groups_are_one_frame() -> None:
    frames = list(encode(HEAD, [Message(HEARTBEAT, group, 3, 9, 1) for group in range(1000)], 1 << 20))
    assert len(frames) == 1
    assert len(frames[0][0]) < 70_000


def test_a_process_heartbeat_is_an_empty_batch() -> None:
    ((meta, payload),) = encode(HEAD, [], 1 << 20)
    assert decode(meta, memoryview(b"")) == [] and payload == []


def test_decoder_detects_corrupt_data() -> None:
    sent = [Message(APPEND, 1, 3, 9, 1, entries=[LogEntry(1, 1, COMMAND, b"header", b"p" * 5000)])]
    ((meta, payload),) = encode(HEAD, sent, 1 << 20)
    data = bytearray(b"".join(payload))
    data[1234] ^= 4
    with pytest.raises(Corruption, match="group 1"):
        decode(meta, memoryview(data))


def test_decoding_garbage_raises_only_invalid_argument_or_corruption() -> None:
    rng = random.Random(1)
    sent = [
        Message(APPEND, 1, 3, 9, 1, entries=[LogEntry(1, 1, COMMAND, b"header", b"p" * 100)]),
        Message(2, 1, 3, 9, 4),
    ]
    ((meta, payload),) = encode(HEAD, sent, 1 << 20)
    data = b"".join(payload)
    for _ in range(3000):
        bad = bytearray(meta)
        for _ in range(rng.randrange(1, 4)):
            bad[rng.randrange(len(bad))] = rng.randrange(256)
        cut = bytes(bad[: rng.randrange(len(bad) + 1)]) if rng.random() < 0.5 else bytes(bad)
        try:
            decode_header(cut)
            decode(cut, memoryview(data))
        except InvalidArgument, Corruption:
            pass


def test_membership_round_trips_and_corruption_is_detected() -> None:
    membership = Membership(voters=(1, 2, 9), outgoing=(1, 2, 3), learners=(4,), epoch=12)
    data = pack_membership(membership)
    assert unpack_membership(data) == membership
    for length in range(len(data)):
        with pytest.raises(Corruption):
            unpack_membership(data[:length])
    with pytest.raises(Corruption, match="invalid format version"):
        unpack_membership(b"\0" + data[1:])
    with pytest.raises(NewerVersion, match="format 255"):
        unpack_membership(b"\xff" + data[1:])


def test_decoder_skips_unknown_message_kinds_and_stops_at_unknown_entry_kinds() -> None:
    """The messages of other groups in the same frame must still be decoded."""
    entries = [LogEntry(5, 1, COMMAND, b"a", b"1"), LogEntry(6, 1, 9, b"b", b"2"), LogEntry(7, 1, COMMAND, b"c", b"3")]
    sent = [
        Message(APPEND, 1, 3, 9, 1, index=4, entries=entries),
        Message(99, 2, 3, 9, 1, entries=[LogEntry(1, 1, COMMAND, b"x", b"4")]),
        Message(APPEND, 3, 3, 9, 1, entries=[LogEntry(1, 1, COMMAND, b"y", b"5")]),
    ]
    ((meta, payload),) = encode(HEAD, sent, 1 << 20)
    found = decode(meta, memoryview(b"".join(payload)))
    assert [message.group for message in found] == [1, 3]
    assert [entry.index for entry in found[0].entries or ()] == [5]
    assert bytes((found[1].entries or ())[0].payload) == b"5"


def test_record_header_round_trips_and_every_bit_flip_is_detected() -> None:
    packed = pack_header(
        3, 7, 0xABCD, kind=1, chain=5, group=1 << 40, term=9, index=1 << 50, header_length=72, payload_length=4096,
        data_crc=0x1234,
    )  # fmt: skip
    assert len(packed) == HEADER_SIZE
    assert unpack_header(packed) == RecordHeader(3, 1, 7, 5, 1 << 40, 9, 1 << 50, 72, 4096, 0x1234, 0xABCD)
    for bit in range(HEADER_SIZE * 8):
        bad = bytearray(packed)
        bad[bit // 8] ^= 1 << bit % 8
        assert unpack_header(bad) is None


def test_peer_notices_expire_when_their_sender_stops_sending(tmp_path: Path) -> None:
    notices: dict[int, int] = {}
    last: dict[int, int] = {}
    # The engine has no groups, so it never calls its waiter.
    waiter: Any = None
    engine = MultiRaftEngine(1, opened(tmp_path), RaftConfig(), random.Random(1), waiter)
    peers = Peers(RaftConfig(), engine, notices, last)
    for node in (2, 3, 4):
        peers.received(node, 1, 0.0, 5)
    peers.received(3, 1, 0.0, 0)
    assert notices == {2: 5, 4: 5}
    peers.retain([1, 2, 3], 0.0)
    assert notices == {2: 5} and last == {}
    for now in (10.0, 100.0):
        peers.tick(now)
        assert notices == {} and last == {2: 5}
    peers.received(2, 1, 100.0, 7)
    assert notices == {2: 7} and last == {}
    peers.tick(200.0)
    assert notices == {} and last == {2: 7}
    peers.tick(221.0)
    assert last == {}
    peers.received(2, 1, 300.0, 7)
    peers.tick(310.0)
    peers.retain([1, 3], 310.0)
    assert notices == last == {}
