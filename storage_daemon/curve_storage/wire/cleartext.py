"""Data connections that continue unencrypted after their TLS handshake, in the TLS mode AuthenticateOnly.

1. Each end that permits cleartext names PROTOCOL in the handshake (ALPN). The handshake authenticates that choice, so
   nobody else can make it. Unless both ends name it, the connection is an ordinary TLS connection.
2. The server, which has now verified the client's certificate, sends a random key. This is the last TLS record.
3. The client sends a confirmation that it has made with the key, and may send frames right behind it.
4. The server verifies the confirmation. Only then does it send or handle any frame.

Each end thus leaves TLS while the other is silent, so no TLS layer can have read ahead into the unencrypted bytes.

The key encrypts each HELLO, which is the only message that carries a token. An eavesdropper therefore sees the data,
but no credential. Nothing protects the other frames from someone who can alter packets.

Connections over `node_sockets` take the same steps in every TLS mode. Nobody can eavesdrop on them, so their HELLOs are
not encrypted, and the confirmation is simply the start of the key. That spares data processes the slow import
of the cipher library. They name NODE_PROTOCOL instead of PROTOCOL. Otherwise, a socket that relays to the TCP port of a
server in the mode AuthenticateOnly could make a client send its token in the clear.
"""

import asyncio
import secrets
from typing import Any, Final, cast

from curve_storage.wire.frame import Buffer
from curve_storage.wire.tls import Handshake, TlsContexts

PROTOCOL: Final = "curve-cleartext/1"
NODE_PROTOCOL: Final = "curve-node-socket/1"
KEY_SIZE: Final = 32
CONFIRMATION_SIZE: Final = 16
"""The size of an encrypted empty message, which consists of the authentication tag."""
_NONCE_SIZE: Final = 12
_CIPHER: Final = "hello_cipher"
"""The name under which `get_extra_info` of a transport returns its HelloCipher."""

_accepted: set[CleartextTransport] = set()


def protocol_for(contexts: TlsContexts) -> str:
    """Return the name with which a handshake that uses these contexts offers to continue unencrypted."""
    return NODE_PROTOCOL if contexts.is_within_node else PROTOCOL


def count_accepted() -> int:
    """Return the number of unencrypted TCP connections that the servers of this process have open."""
    return len(_accepted)


def encrypt_hello(transport: asyncio.Transport | None, meta: bytes) -> bytes:
    """Return the meta section of a HELLO as it must be sent on a transport. Send each result, in order."""
    cipher: HelloCipher | None = transport.get_extra_info(_CIPHER) if transport is not None else None
    return meta if cipher is None else cipher.encrypt(meta)


def decrypt_hello(transport: asyncio.Transport | None, meta: Buffer) -> Buffer:
    """Reverse `encrypt_hello` on the server's side. Raises ValueError if the HELLO is not the client's next one."""
    cipher: HelloCipher | None = transport.get_extra_info(_CIPHER) if transport is not None else None
    return meta if cipher is None else cipher.decrypt(meta)


class HelloCipher:
    """Encrypts the messages of one client on one connection with AES-GCM.

    Both ends count the messages, and use the count as the nonce. A message is therefore valid only once.
    """

    def __init__(self, key: bytes) -> None:
        # The import is slow, and the startup time of a data process affects how long I/O pauses.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead = AESGCM(key)
        self._count = 0

    def encrypt(self, message: bytes) -> bytes:
        return self._aead.encrypt(self._next_nonce(), message, None)

    def decrypt(self, message: Buffer) -> bytes:
        """Return the client's next message. Raises ValueError if this is anything else."""
        from cryptography.exceptions import InvalidTag

        try:
            return self._aead.decrypt(self._next_nonce(), bytes(message), None)
        except InvalidTag as error:
            raise ValueError("the message is not encrypted with the key of this connection") from error

    def _next_nonce(self) -> bytes:
        self._count += 1
        return self._count.to_bytes(_NONCE_SIZE, "little")


class CleartextTransport(asyncio.BufferedProtocol):
    """The transport of a data-plane protocol, and itself the protocol of the event loop's transport for the socket.

    It keeps the connection subject to `TlsContexts.watch`. Data passes between the other two without a detour.
    """

    def __init__(
        self,
        protocol: asyncio.BufferedProtocol,
        plain: asyncio.Transport,
        contexts: TlsContexts,
        cipher: HelloCipher | None,
    ) -> None:
        self._protocol = protocol
        self._plain = plain
        self._contexts = contexts
        self._cipher = cipher
        self.get_buffer = protocol.get_buffer  # type: ignore[method-assign]
        self.buffer_updated = protocol.buffer_updated  # type: ignore[method-assign]
        self.eof_received = protocol.eof_received  # type: ignore[method-assign]
        self.pause_writing = protocol.pause_writing  # type: ignore[method-assign]
        self.resume_writing = protocol.resume_writing  # type: ignore[method-assign]
        self.write = plain.write
        self.get_write_buffer_size = plain.get_write_buffer_size
        self.set_write_buffer_limits = plain.set_write_buffer_limits
        self.is_closing = plain.is_closing
        self.pause_reading = plain.pause_reading
        self.resume_reading = plain.resume_reading
        self.close = plain.close

    def start(self, handshake: Handshake) -> None:
        """Take over the socket, and tell the protocol that it is connected."""
        _replace_protocol(self._plain, self)
        self._contexts.watch(self, handshake)
        self._protocol.connection_made(cast(asyncio.Transport, self))

    def connection_lost(self, exc: Exception | None) -> None:
        self._contexts.forget(self)
        _accepted.discard(self)
        self._protocol.connection_lost(exc)

    def get_extra_info(self, name: str) -> Any:
        return self._cipher if name == _CIPHER else self._plain.get_extra_info(name)

    def abort(self) -> None:
        self._plain.abort()


class _Receiver(asyncio.BufferedProtocol):
    """A protocol that receives one message of a fixed size, and leaves all later bytes to its successor."""

    def __init__(self, size: int, transport: asyncio.Transport) -> None:
        self._message = bytearray(size)
        self._received = 0
        self._transport = transport
        self._has_ended = asyncio.Event()

    def get_buffer(self, sizehint: int) -> memoryview:
        return memoryview(self._message)[self._received :]

    def buffer_updated(self, nbytes: int) -> None:
        self._received += nbytes
        if self._received == len(self._message):
            self._transport.pause_reading()
            self._has_ended.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_ended.set()

    async def wait(self) -> bytes:
        """Return the message. Raises ConnectionResetError if the connection has ended."""
        await self._has_ended.wait()
        if self._received < len(self._message) or self._transport.is_closing():
            raise ConnectionResetError("the peer closed the connection during the handshake")
        return bytes(self._message)


class Switch:
    """Takes a connection from TLS to cleartext, once both ends have chosen that in the handshake.

    Create it as soon as the handshake has ended, before the TLS layer delivers any data.

    Args:
        secure: The transport of the TLS layer.
        handshake: The conditions under which the connection was established.
    """

    def __init__(self, secure: asyncio.Transport, contexts: TlsContexts, handshake: Handshake) -> None:
        self._secure = secure
        self._contexts = contexts
        self._handshake = handshake
        # Only a client gets a key. On a server, this protocol merely bounds what a faulty client can send.
        self._key = _Receiver(KEY_SIZE, secure)
        secure.set_protocol(self._key)

    async def run_as_client(self, plain: asyncio.Transport, protocol: asyncio.BufferedProtocol) -> None:
        """Hand the socket's transport `plain` over to `protocol`. Raises OSError."""
        key = await self._key.wait()
        cipher = self._cipher_for(key)
        self._check_usable(plain)
        _discard_tls_layer(plain)
        CleartextTransport(protocol, plain, self._contexts, cipher).start(self._handshake)
        # The caller sends no frame before this method has returned.
        plain.write(key[:CONFIRMATION_SIZE] if cipher is None else cipher.encrypt(b""))

    async def run_as_server(self, plain: asyncio.Transport, protocol: asyncio.BufferedProtocol) -> None:
        """Hand the socket's transport `plain` over to `protocol`. Raises OSError."""
        key = secrets.token_bytes(KEY_SIZE)
        cipher = self._cipher_for(key)
        self._secure.write(key)
        self._check_usable(plain)
        _discard_tls_layer(plain)
        confirmation = _Receiver(CONFIRMATION_SIZE, plain)
        _replace_protocol(plain, confirmation)
        if not _confirms_key(await confirmation.wait(), key, cipher):
            raise ConnectionAbortedError("the client did not confirm the key of the connection")
        self._check_usable(plain)
        transport = CleartextTransport(protocol, plain, self._contexts, cipher)
        if not self._contexts.is_within_node:
            _accepted.add(transport)
        transport.start(self._handshake)

    def _cipher_for(self, key: bytes) -> HelloCipher | None:
        return None if self._contexts.is_within_node else HelloCipher(key)

    def _check_usable(self, plain: asyncio.Transport) -> None:
        if plain.is_closing():
            raise ConnectionResetError("the peer closed the connection during the handshake")
        # A peer can delay the switch. It must not complete after this process has reported that it encrypts everything.
        if not self._contexts.permits_cleartext():
            raise ConnectionAbortedError("the TLS mode changed during the handshake")


def _confirms_key(confirmation: bytes, key: bytes, cipher: HelloCipher | None) -> bool:
    if cipher is None:
        return secrets.compare_digest(confirmation, key[:CONFIRMATION_SIZE])
    try:
        cipher.decrypt(confirmation)
    except ValueError:
        return False
    return True


def _discard_tls_layer(plain: asyncio.Transport) -> None:
    """Make the TLS layer release its buffers and let go of the socket, without sending anything."""
    plain.get_protocol().connection_lost(None)


def _replace_protocol(plain: asyncio.Transport, protocol: asyncio.BufferedProtocol) -> None:
    # uvloop chooses how to read for a protocol only when reading starts.
    plain.pause_reading()
    plain.set_protocol(protocol)
    plain.resume_reading()
