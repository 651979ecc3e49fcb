"""How the S3 store classifies the errors of a server."""

import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from curve_storage.errors import Corruption, NoSpace, Unavailable
from curve_storage.objectstore.s3 import S3Store


class Server(ThreadingHTTPServer):
    """Refuses the requests that are listed in `refusals` by method and path, and accepts all others."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.refusals: dict[str, tuple[int, str]] = {}
        self.requests: list[str] = []


class Handler(BaseHTTPRequestHandler):
    server: Server

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = f"{self.command} {self.path.partition('?')[0]}"
        self.server.requests.append(request)
        status, code = self.server.refusals.get(request, (206 if self.command == "GET" else 200, ""))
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


def store_at(port: int) -> S3Store:
    return S3Store("b", "p", {"endpoint": f"http://127.0.0.1:{port}", "access_key_id": "a", "secret_access_key": "s"})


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
async def test_refused_read_is_permanent_only_if_the_bucket_is_readable(server: Server, status: int, code: str) -> None:
    store = store_at(server.server_port)
    server.refusals["GET /b/p/x"] = status, code
    with pytest.raises(Corruption, match=code):
        await store.get("x", 0, 1)
    server.refusals["GET /b/p/filesystem"] = status, code
    with pytest.raises(Unavailable, match=code):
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
