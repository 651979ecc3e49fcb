"""How the S3 store classifies the errors of a server."""

import asyncio
import socket
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from curve_storage.errors import Corruption, InvalidArgument, NoSpace, Unavailable
from curve_storage.objectstore import s3
from curve_storage.objectstore.s3 import S3Store
from curve_storage.objectstore.transfers import TransferWindow
from testkit.testcluster.kubernetes.pki import Authority


class Server(ThreadingHTTPServer):
    """Refuses the requests that are listed in `refusals` by method and path, and accepts all others."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.refusals: dict[str, tuple[int, str]] = {}
        self.requests: list[str] = []
        self.session_tokens: list[str | None] = []
        self.payload_hashes: list[str] = []
        self.reply_to_wrong_crc: tuple[int, str] | None = None
        self.reply_to_unsigned: tuple[int, str] | None = None


class Handler(BaseHTTPRequestHandler):
    server: Server

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = f"{self.command} {self.path.partition('?')[0]}"
        self.server.requests.append(request)
        self.server.session_tokens.append(self.headers.get("x-amz-security-token"))
        status, code = self.server.refusals.get(request, (206 if self.command == "GET" else 200, ""))
        self.server.payload_hashes.append(self.headers["x-amz-content-sha256"])
        if self.server.payload_hashes[-1] == "UNSIGNED-PAYLOAD":
            assert self.headers["x-amz-checksum-crc64nvme"]
            status, code = self.server.reply_to_unsigned or (status, code)
        elif "x-amz-checksum-crc64nvme" in self.headers:
            assert "x-amz-checksum-crc64nvme" in self.headers["Authorization"], "Amazon S3 refuses unsigned headers"
            status, code = self.server.reply_to_wrong_crc or (status, code)
        body = f"<Error><Code>{code}</Code></Error>".encode() if code else b"x"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Range", "bytes 0-0/1")
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = respond


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def store_at(port: int, **options: str) -> S3Store:
    return S3Store(
        "b", "p", {"endpoint": f"http://127.0.0.1:{port}", "access_key_id": "a", "secret_access_key": "s"} | options
    )


@pytest.mark.parametrize(
    ("status", "code", "expected"),
    [(403, "QuotaExceeded", NoSpace), (507, "XMinioStorageFull", NoSpace), (403, "InvalidAccessKeyId", Unavailable)],
)
async def test_refused_upload_is_classified_by_code(
    server: Server, status: int, code: str, expected: type[Exception]
) -> None:
    server.refusals["PUT /b/p/x"] = status, code
    with pytest.raises(expected, match=code):
        await store_at(server.server_port).put("x", b"x")


@pytest.mark.parametrize(
    ("status", "code"), [(403, "AccessDenied"), (403, "InvalidObjectState"), (400, "KMS.DisabledException")]
)
async def test_refused_read_is_permanent_unless_the_whole_bucket_is_denied(
    server: Server, status: int, code: str
) -> None:
    store = store_at(server.server_port)
    server.refusals["GET /b/p/x"] = status, code
    with pytest.raises(Corruption, match=code):
        await store.get("x", 0, 1)
    server.refusals["GET /b/p/filesystem"] = status, code
    with pytest.raises(Unavailable if code == "AccessDenied" else Corruption, match=code):
        await store.get("x", 0, 1)


async def test_objects_are_deleted_singly_without_bulk_delete(server: Server) -> None:
    server.refusals["POST /b"] = 501, "NotImplemented"
    await store_at(server.server_port).delete(["x", "y"])
    assert {"DELETE /b/p/x", "DELETE /b/p/y"} <= set(server.requests)


async def test_transport_error_names_its_cause() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(Unavailable, match="Connection refused"):
            await store_at(closed.getsockname()[1]).put("x", b"x")


@pytest.mark.parametrize(("status", "code"), [(403, "AccessDenied"), (400, "EntityTooLarge"), (413, "")])
async def test_refused_upload_fails_after_the_grace_period(
    server: Server, status: int, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = store_at(server.server_port)
    server.refusals["PUT /b/p/x"] = status, code
    monkeypatch.setattr(s3, "REFUSAL_GRACE_SECONDS", 3600)
    with pytest.raises(Unavailable):
        await store.put("x", b"x")
    monkeypatch.setattr(s3, "REFUSAL_GRACE_SECONDS", 0)
    with pytest.raises(InvalidArgument, match=str(status)):
        await store.put("x", b"x")


async def test_upload_with_revoked_key_keeps_waiting(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3, "REFUSAL_GRACE_SECONDS", 0)
    server.refusals = dict.fromkeys(("PUT /b/p/x", "GET /b/p/filesystem"), (403, "AccessDenied"))
    with pytest.raises(Unavailable):
        await store_at(server.server_port).put("x", b"x")


async def test_virtual_hosted_request_goes_through_the_proxy(server: Server) -> None:
    proxy = f"http://127.0.0.1:{server.server_port}"
    await store_at(
        0,
        endpoint="http://s3.invalid",
        addressing_style="virtual",
        proxy=proxy,
        server_side_encryption="aws:kms",
        kms_key_id="key",
        session_token="token",
    ).put("x", b"x")
    assert server.requests == ["PUT http://b.s3.invalid/p/x"]
    assert server.session_tokens == ["token"]


async def test_server_with_a_private_ca_is_trusted_only_with_its_bundle(server: Server, tmp_path: Path) -> None:
    authority = Authority("private")
    authority.issue("s3", alternatives=["127.0.0.1"]).save(tmp_path, "s3")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "s3.crt", tmp_path / "s3.key")
    server.socket = context.wrap_socket(server.socket, server_side=True)
    endpoint = f"https://127.0.0.1:{server.server_port}"
    with pytest.raises(Unavailable, match="certificate"):
        await store_at(0, endpoint=endpoint).put("x", b"x")
    assert not server.requests
    await store_at(0, endpoint=endpoint, ca_bundle=authority.certificate).put("x", b"x")
    assert server.requests == ["PUT /b/p/x"]


@pytest.mark.medium
async def test_silent_server_is_reported_as_a_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = store_at(silent.getsockname()[1], timeout="1")
        for error in await asyncio.gather(store.put("x", b"x"), store.get("x", 0, 1), return_exceptions=True):
            assert isinstance(error, Unavailable) and "timed out" in error.what and "speed" in error.todo


@pytest.mark.parametrize("seconds_alone", [7, 200])
async def test_transfers_complete_on_a_slow_link(seconds_alone: int) -> None:
    window = TransferWindow()
    active = 0

    async def transfer(allowed: float) -> None:
        nonlocal active
        active += 1
        await asyncio.sleep(0)
        needed = seconds_alone * active
        await asyncio.sleep(0)
        active -= 1
        if needed > allowed:
            raise TimeoutError

    for _ in range(3):
        results = await asyncio.gather(*(window.run(transfer, 30) for _ in range(6)), return_exceptions=True)
        if None in results:
            return
    raise AssertionError("no transfer completed")


@pytest.mark.parametrize(
    ("wrong_crc", "unsigned", "expected"),
    [
        pytest.param((400, "BadDigest"), None, "sha sha crc crc", id="verifies"),
        pytest.param(None, None, "sha sha sha", id="ignores"),
        pytest.param((400, "InvalidArgument"), None, "sha sha sha sha", id="rejects"),
        pytest.param((400, "BadDigest"), (403, "AccessDenied"), "sha sha crc sha sha", id="requires-signature"),
    ],
)
async def test_large_uploads_omit_the_sha256_only_if_the_server_verifies_a_crc(
    server: Server, wrong_crc: tuple[int, str] | None, unsigned: tuple[int, str] | None, expected: str
) -> None:
    server.reply_to_wrong_crc = wrong_crc
    server.reply_to_unsigned = unsigned
    store = store_at(server.server_port)
    for name in "abc":
        await store.put(name, bytes(1 << 20))
    assert ["crc" if each == "UNSIGNED-PAYLOAD" else "sha" for each in server.payload_hashes] == expected.split()


async def test_large_upload_succeeds_if_the_server_answers_a_wrong_crc_with_an_unknown_error(server: Server) -> None:
    server.reply_to_wrong_crc = 422, "ChecksumFailed"
    store = store_at(server.server_port)
    for _ in range(3):
        with pytest.raises(Unavailable):
            await store.put("a", bytes(1 << 20))
    await store.put("a", bytes(1 << 20))
