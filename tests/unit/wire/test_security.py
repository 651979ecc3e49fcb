"""Test tokens, scopes and mutual TLS on the data port."""

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from curve_storage.clock import ManualClock
from curve_storage.errors import ConfigError, CurveError, PermissionDenied, Unauthenticated, Unavailable
from curve_storage.startup.config import TlsFiles
from curve_storage.wire import server as server_module
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Server
from curve_storage.wire.token import CLUSTER_SCOPE, VOLUME, Keyring, TokenClaims, TokenVerifier, scope, volume_scope
from testkit.certificates import Authority
from tests.support.frames import encode
from tests.support.idle_connections import idle_connections, is_closed

INFO = MessageType.CHUNK_INFO
BATCH = MessageType.FENCE
PING = MessageType.PING


@asynccontextmanager
async def guarded(verifier: TokenVerifier, **options: float) -> AsyncIterator[tuple[Server, int]]:
    server = Server(verifier=verifier, **options)  # type: ignore[arg-type]
    server.handle(INFO, lambda request: request.reply(msgspec.json.encode(str(request.identity))), scope="volume")
    server.handle(BATCH, lambda request: request.reply(b"done"), scope="cluster")
    try:
        yield server, await server.start("127.0.0.1", 0)
    finally:
        await server.stop()


async def outcome(channel: Channel, kind: int) -> str:
    try:
        await channel.call(kind, b"", timeout=30)
        return "ok"
    except CurveError as error:
        return f"{error.code}: {error.what}"


async def test_token_scope_limits_allowed_requests() -> None:
    keyring = Keyring.generate()
    async with guarded(TokenVerifier(keyring)) as (_server, port):
        tokens = {
            "volume": keyring.sign(volume_scope(7), epoch=1, rights="rw", expires=time.time() + 3600),
            "cluster": keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=time.time() + 3600),
            "other": keyring.sign(scope("filesystem", 7), epoch=1, rights="rw", expires=time.time() + 3600),
            "strange": keyring.sign("everything", epoch=0, rights="rw", expires=time.time() + 3600),
            "forged": Keyring.generate().sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=time.time() + 3600),
            "expired": keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=1),
            "none": b"",
            "rubbish": b"\xff" * 50,
            "long": b"\xff" * 5000,
        }
        found = {}
        for name, token in tokens.items():
            pool = ChannelPool(token=lambda token=token: token, client=name)  # type: ignore[misc]
            channel = pool.channel(f"127.0.0.1:{port}")
            found[name] = [(await outcome(channel, kind)).split(":")[0] for kind in (INFO, BATCH, PING)]
            await pool.close()
    assert found == {
        "volume": ["ok", "permission_denied", "ok"],
        "cluster": ["ok", "ok", "ok"],
        "other": ["permission_denied", "permission_denied", "ok"],
        "strange": ["permission_denied", "permission_denied", "ok"],
        **{
            name: ["unauthenticated", "unauthenticated", "ok"]
            for name in ("forged", "expired", "none", "rubbish", "long")
        },
    }


async def test_token_rejection_states_the_reason() -> None:
    keyring = Keyring.generate()
    async with guarded(TokenVerifier(keyring)) as (_server, port):
        expired = keyring.sign(volume_scope(1), epoch=1, rights="r", expires=5.0)
        pool = ChannelPool(token=lambda: expired, client="x")
        assert await outcome(pool.channel(f"127.0.0.1:{port}"), INFO) == "unauthenticated: the token has expired"
        await pool.close()


async def test_token_expires_and_is_renewed_on_an_open_connection() -> None:
    clock = ManualClock()
    keyring = Keyring.generate()

    def sign() -> bytes:
        return keyring.sign(volume_scope(3), epoch=1, rights="rw", expires=clock.wall() + 60)

    token = sign()
    async with guarded(TokenVerifier(keyring, clock)) as (server, port):
        pool = ChannelPool(token=lambda: token, client="x")
        channel = pool.channel(f"127.0.0.1:{port}")
        assert await outcome(channel, INFO) == "ok"
        clock.advance(59)
        assert await outcome(channel, INFO) == "ok"
        clock.advance(2)
        assert (await outcome(channel, INFO)).startswith("unauthenticated: the token has expired")
        assert await outcome(channel, PING) == "ok"
        token = sign()
        assert await outcome(channel, INFO) == "ok"
        assert server.connections == 1, "the new token was presented on the same connection"
        await pool.close()


class SkewedClock(ManualClock):
    """A clock whose wall time is off by `ahead` seconds."""

    ahead = 0.0

    def wall(self) -> float:
        return super().wall() + self.ahead


@pytest.mark.parametrize("wrong_at_hello", [False, True])
async def test_token_rejected_during_clock_skew_is_accepted_afterwards(wrong_at_hello: bool) -> None:
    """The peer considers its token valid, so it would otherwise be rejected until its next renewal."""
    clock = SkewedClock()
    keyring = Keyring.generate()
    token = keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=clock.wall() + 3600)
    posted: list[int] = []
    async with guarded(TokenVerifier(keyring, clock)) as (server, port):
        server.handle(MessageType.RAFT_BATCH, lambda request: posted.append(1), scope="cluster")
        pool = ChannelPool(token=lambda: token, client="x")
        channel = pool.channel(f"127.0.0.1:{port}")
        if not wrong_at_hello:
            assert await outcome(channel, BATCH) == "ok"
        clock.ahead = 5000.0
        for _ in range(3):
            assert (await outcome(channel, BATCH)).startswith("unauthenticated: the token has expired")
        clock.ahead = 0.0
        clock.advance(1.0)
        # A one-way message gets no reply that could prompt a new HELLO, so the server must verify the token again by
        # itself.
        assert channel.post(MessageType.RAFT_BATCH, b"")
        assert await outcome(channel, BATCH) == "ok"
        assert posted == [1] and server.connections == 1
        clock.advance(3600)
        assert (await outcome(channel, BATCH)).startswith("unauthenticated: the token has expired")
        clock.advance(1.0)
        assert (await outcome(channel, BATCH)).startswith("unauthenticated: the token has expired")
        await pool.close()


@pytest.mark.virtual_time
async def test_connection_without_a_timely_handshake_is_closed() -> None:
    async with guarded(TokenVerifier(Keyring.generate()), hello_timeout=0.1) as (server, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert b"did not send HELLO in time" in await asyncio.wait_for(reader.read(), 30)
        writer.close()
        assert server.violations == 0


async def test_connection_is_closed_when_its_token_stays_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "_SWEEP_INTERVAL", 0.05)
    keyring = Keyring.generate()
    hello = msgspec.msgpack.encode({"token": b"x" * 40, "client": "anybody"})
    async with guarded(TokenVerifier(keyring), refused_timeout=0.2) as (server, port):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(encode(MessageType.HELLO, hello, request_id=1))
        good = keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=time.time() + 600)
        pool = ChannelPool(token=lambda: good, client="x")
        assert await outcome(pool.channel(f"127.0.0.1:{port}"), BATCH) == "ok"
        assert await asyncio.wait_for(reader.read(), 30), (
            "the server must send the rejection and then close the connection"
        )
        assert server.connections == 1
        assert await outcome(pool.channel(f"127.0.0.1:{port}"), BATCH) == "ok"
        await pool.close()
        writer.close()


def test_verifier_accepts_only_valid_tokens() -> None:
    clock = ManualClock()
    keyring = Keyring.generate()
    verifier = TokenVerifier(keyring, clock)
    token = keyring.sign(volume_scope(9), epoch=4, rights="r", expires=clock.wall() + 10)
    identity = verifier.verify(token)
    assert identity == TokenClaims("volume", 9, 4, "r", clock.wall() + 10)
    assert not identity.cluster
    for position in range(len(token)):
        damaged = bytearray(token)
        damaged[position] ^= 0x40
        with pytest.raises(Unauthenticated):
            verifier.verify(damaged)
        with pytest.raises(Unauthenticated):
            verifier.verify(token[:position])
    clock.advance(10)
    with pytest.raises(Unauthenticated, match="expired"):
        verifier.verify(token)


def test_token_claims_enforce_volume_epoch_and_access_mode() -> None:
    reader = TokenClaims(VOLUME, 9, 4, "r", 0.0)
    writer = TokenClaims(VOLUME, 9, 4, "rw", 0.0)
    other = TokenClaims("filesystem", 9, 4, "rw", 0.0)
    reader.check(VOLUME, 9, write=False)
    writer.check(VOLUME, 9, write=True, epoch=4)
    for identity, volume, epoch in ((reader, 9, 4), (writer, 8, 4), (writer, 9, 5), (other, 9, 4)):
        with pytest.raises(PermissionDenied):
            identity.check(VOLUME, volume, write=True, epoch=epoch)
    TokenClaims(CLUSTER_SCOPE, 0, 0, "rw", 0.0).check(VOLUME, 1234, write=True, epoch=9)


def test_keyring_file_is_reloaded_after_key_rotation(tmp_path: Path) -> None:
    clock = ManualClock()
    path = tmp_path / "keyring.json"
    signer = Keyring.generate()
    signer.save(path)
    assert path.stat().st_mode & 0o777 == 0o600
    verifier = TokenVerifier(Keyring.load(path, clock), clock)
    old = signer.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=clock.wall() + 3600)
    verifier.verify(old)
    signer.active, signer.keys["k2"] = "k2", os.urandom(32)
    new = signer.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=clock.wall() + 3600)
    with pytest.raises(Unauthenticated, match="not in the keyring"):
        verifier.verify(new)
    signer.save(path)
    # An unknown key ID makes the verifier reload the file immediately.
    verifier.verify(new)
    verifier.verify(old)
    signer.active, signer.keys["k3"] = "k3", os.urandom(32)
    del signer.keys["k1"]
    signer.save(path)
    clock.advance(5)
    with pytest.raises(Unauthenticated):
        verifier.verify(old)
    verifier.verify(new)
    path.write_text("{half")
    os.utime(path, (1, 1))
    clock.advance(5)
    # The keys that are already loaded stay in use while the file is malformed.
    verifier.verify(new)


@pytest.mark.parametrize(
    "text", ["", "[]", '{"active": "k1"}', '{"active": "k2", "keys": {"k1": "AAAAAAAAAAAAAAAAAAAAAAAAAAA="}}',
             json.dumps({"active": "k1", "keys": {"k1": "AAAA"}}), '{"active": "k1", "keys": {"k1": "***"}}'],
)  # fmt: skip
def test_invalid_keyring_files_are_rejected(tmp_path: Path, text: str) -> None:
    path = tmp_path / "keyring.json"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        Keyring.load(path)
    assert str(path) in str(caught.value)
    path.unlink()
    with pytest.raises(ConfigError, match="No such file"):
        Keyring.load(path)


async def reaches(port: int, files: TlsFiles | None) -> str:
    pool = ChannelPool(token=None, client="x", tls=files)
    try:
        await pool.channel(f"127.0.0.1:{port}").call(PING, b"", timeout=30)
        return "ok"
    except Unavailable:
        return "refused"
    finally:
        await pool.close()


async def test_mutual_tls_follows_rotated_files(tmp_path: Path) -> None:
    old, new = Authority("old"), Authority("new")
    files = old.issue(tmp_path / "server", "chunkserver")
    client = old.issue(tmp_path / "client", "client")
    stranger = new.issue(tmp_path / "stranger", "stranger", trust=old)
    server = Server(verifier=None, tls=files)
    server.handle(MessageType.CHUNK_WRITE, lambda request: request.reply(b"", request.payload), scope="any")
    port = await server.start("127.0.0.1", 0)
    pool = ChannelPool(token=None, client="x", tls=client)
    channel = pool.channel(f"127.0.0.1:{port}")
    data = os.urandom(3_000_000)
    assert (await channel.call(MessageType.CHUNK_WRITE, b"m", data, timeout=60)).payload == data
    assert await reaches(port, client) == "ok"
    assert await reaches(port, stranger) == "refused"
    assert await reaches(port, None) == "refused"

    # Replace both the server's certificate and its CA.
    new.issue(tmp_path / "server", "chunkserver")
    new.issue(tmp_path / "stranger", "stranger")
    assert await reaches(port, client) == "refused"
    assert await reaches(port, stranger) == "ok"
    async with asyncio.timeout(30):
        while channel.connected:
            await asyncio.sleep(0.05)
    new.issue(tmp_path / "client", "client")
    assert await reaches(port, client) == "ok"
    await pool.close()
    await server.stop()


async def test_connections_without_a_handshake_are_limited_and_keep_nobody_out(tmp_path: Path) -> None:
    authority = Authority()
    server = Server(verifier=None, tls=authority.issue(tmp_path / "server", "chunkserver"))
    port = await server.start("127.0.0.1", 0)
    try:
        async with idle_connections(port, server_module._MAX_HANDSHAKES + 1, "127.0.0.1") as held:
            assert await is_closed(held[0])
            assert await reaches(port, authority.issue(tmp_path / "client", "client")) == "ok"
    finally:
        await server.stop()


def test_unusable_tls_files_are_rejected(tmp_path: Path) -> None:
    files = Authority().issue(tmp_path, "x")
    files.cert.write_text("nonsense")
    with pytest.raises(ConfigError, match="cannot use this TLS file"):
        ChannelPool(token=None, client="x", tls=files)


async def test_valid_client_connects_although_forged_tokens_occupy_all_connections() -> None:
    keyring = Keyring.generate()
    hello = msgspec.msgpack.encode({"token": b"x" * 40, "client": "anybody"})
    good = keyring.sign(volume_scope(5), epoch=1, rights="rw", expires=time.time() + 3600)
    pools = [ChannelPool(token=lambda: good, client="volume") for _ in range(5)]
    async with guarded(TokenVerifier(keyring), max_connections=4) as (_server, port):
        held = []
        for _ in range(4):
            held.append(await asyncio.open_connection("127.0.0.1", port))
            held[-1][1].write(encode(MessageType.HELLO, hello, request_id=1))
            await held[-1][0].read(1)
        channels = [pool.channel(f"127.0.0.1:{port}") for pool in pools]
        assert [await outcome(channel, INFO) for channel in channels[:4]] == ["ok"] * 4
        assert "too many connections" in await outcome(channels[4], INFO)
        assert await outcome(channels[0], INFO) == "ok"
        for _, writer in held:
            writer.close()
        for pool in pools:
            await pool.close()
