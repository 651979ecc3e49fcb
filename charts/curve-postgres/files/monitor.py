"""Probe this member's volume, collect its most expensive statements, and load renewed certificates.

The other members read /volume, and Curve's dashboard reads /statements. Both are served from memory.
"""

import errno
import json
import os
import re
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PORT = 8009
CERTIFICATE = Path("/etc/tls/tls.crt")
# The superuser's statements are mostly those of Patroni.
TOP_STATEMENTS = """
SELECT coalesce(json_agg(top), '[]') FROM (
  SELECT left(query, 1000) AS text, calls, total_exec_time / 1000 AS seconds FROM public.pg_stat_statements
  WHERE userid <> 'postgres'::regrole AND query IS NOT NULL ORDER BY total_exec_time DESC LIMIT 10
) AS top
"""
TOKEN = re.compile(
    r"""(?P<name> "[^"]*" | [^\W\d][\w$]* | \$\d+ )
      | (?P<comment> --[^\r\n]* | /\* (?:(?!/\*).)*? \*/ )
      | \d[\w.]*
      | (?: ['$] | /\* ) .*""",
    re.VERBOSE | re.DOTALL,
)


def redact(statement: str) -> str:
    """Remove comments and numbers, and everything from the first string on, whose end depends on session settings.

    PostgreSQL replaces most constants itself, but not those of a prepared statement whose entry it has evicted.
    """
    return " ".join(TOKEN.sub(lambda token: token["name"] or (" " if token["comment"] else "?"), statement).split())


class WriteHistory:
    """Tells from the times of completed writes whether a volume is hung, steady or neither."""

    def __init__(self, timeout_seconds: float, now: float) -> None:
        self._timeout_seconds = timeout_seconds
        self._steady_since = self._written_at = now

    def record_write(self, now: float) -> None:
        if now - self._written_at > self._timeout_seconds / 2:
            self._steady_since = now
        self._written_at = now

    def state(self, now: float) -> str:
        """Return "hung" after a timeout without a write, "steady" if no stall is recent, and otherwise "unsteady"."""
        if now - self._written_at > self._timeout_seconds:
            return "hung"
        # After a stall of all volumes, the first ones to return must give the primary's time to follow.
        is_steady = now - self._written_at < self._timeout_seconds / 2 < self._written_at - self._steady_since
        return "steady" if is_steady else "unsteady"


def find_disk_waits() -> set[tuple[str, str]]:
    """Identify each uninterruptible wait in the container by its process and that process's number of waits so far."""
    waits = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            status = Path(f"/proc/{pid}/status").read_text(errors="replace")
            if found := re.search(r"\nState:\sD.*\nvoluntary_ctxt_switches:\s(\d+)", status, re.DOTALL):
                waits.add((pid, found[1]))
    return waits


def probe_volume(history: WriteHistory) -> None:
    """Write to a file forever. A commit would also wait for standbys, locks and free connections."""
    waiting_since: dict[tuple[str, str], float] = {}
    while True:
        try:
            descriptor = os.open("/data/write-probe", os.O_WRONLY | os.O_CREAT | os.O_SYNC, 0o600)
            try:
                os.write(descriptor, bytes(4096))
            finally:
                os.close(descriptor)
            # A volume spans several disks, so the WAL can hang while this file works. The whole volume is known to
            # have worked only until the oldest wait began.
            now = time.monotonic()
            waiting_since = {wait: waiting_since.get(wait, now) for wait in find_disk_waits()}
            history.record_write(min(waiting_since.values(), default=now))
        except OSError as error:
            print(f"The write probe failed: {error}", flush=True)
            # The standbys have the same data, so a failover would not help.
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                history.record_write(time.monotonic())
        time.sleep(2)


def query(statement: str) -> str:
    command = ["psql", "-XAtq", "--username=postgres", f"--command={statement}"]
    # With a timeout, each attempt during a stall would leave another connection behind.
    return subprocess.run(command, capture_output=True, check=True).stdout.decode(errors="replace")


def poll_postgres(statements: list[dict[str, object]]) -> None:
    """Keep `statements` and the server's certificate up to date, whenever the server accepts a connection."""
    loaded = b""
    while True:
        time.sleep(15)
        found = []
        with suppress(OSError, ValueError, subprocess.CalledProcessError):
            if CERTIFICATE.exists() and (current := CERTIFICATE.read_bytes()) != loaded:
                query("SELECT pg_reload_conf()")
                loaded = current
            if query("SELECT 1 FROM pg_settings WHERE name = 'pg_stat_statements.max'"):
                found = json.loads(query(TOP_STATEMENTS))
        statements[:] = [{**each, "text": redact(each["text"])} for each in found]


def serve(history: WriteHistory, statements: list[dict[str, object]]) -> None:
    class Handler(BaseHTTPRequestHandler):
        timeout = 5

        def do_GET(self) -> None:
            reply = {"/volume": history.state(time.monotonic()), "/statements": statements}.get(self.path)
            self.send_response_only(404 if reply is None else 200)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if ":" in os.environ["PATRONI_KUBERNETES_POD_IP"] else socket.AF_INET

    Server(("", PORT), Handler).serve_forever()


def main() -> None:
    timeout_seconds = int(os.environ["WRITE_TIMEOUT_SECONDS"])
    history = WriteHistory(timeout_seconds or float("inf"), time.monotonic())
    statements: list[dict[str, object]] = []
    threading.Thread(target=probe_volume, args=[history]).start()
    threading.Thread(target=poll_postgres, args=[statements]).start()
    threading.Thread(target=serve, args=[history, statements]).start()
    while True:
        time.sleep(1)
        if history.state(time.monotonic()) == "hung":
            print(f"The volume has left a request unanswered for {timeout_seconds} s. Run `curve status`.", flush=True)
            # A separate program needs memory for Patroni's modules, and watches Kubernetes, only while it runs.
            with suppress(OSError):
                subprocess.run([sys.executable, "/etc/patroni/step-down.py", str(os.getppid())], check=False)
            time.sleep(5)


if __name__ == "__main__":
    main()
