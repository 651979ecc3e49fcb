"""The keeper: a process that holds the /dev/fuse descriptor of every mount, so that mounts survive crashes.

While any process holds the descriptor, the kernel queues a mount's requests and waits for replies. When the last copy
is closed, all I/O on the mount fails permanently. The keeper therefore does nothing else, uses only the standard
library, and is not upgraded with the other components.

The protocol (see `ipc.packet`) is frozen at version 1. Every request is {"version": 1, "op": ...}. Every reply is
{"ok": true, ...} or {"ok": false, "error": text}.

    ping                    Returns {"pid", "count"}.
    store {"name", "blob"}  Stores the blob and the attached descriptor, replacing an earlier entry. Without a
                            descriptor, it updates only the blob.
    list                    Returns {"names": {name: blob}}, provided that they fit into one packet.
    list {"after": name}    Returns one sorted page of the names after `name`, with {"more": true} if more follow.
    get {"name"}            Returns {"blob"} and the descriptor.
    delete {"name"}         Returns {"found": bool}.

A blob is any JSON value. The keeper does not interpret it.
"""

import argparse
import fcntl
import json
import os
import selectors
import signal
import socket
import sys
import time
from dataclasses import dataclass
from typing import Any

from curve_storage.startup.programs import launcher
from curve_storage.volumehost.ipc import packet

_MAX_CLIENTS = 256


@dataclass
class _Entry:
    """A /dev/fuse descriptor that the keeper holds open, and the JSON value that the volume host stored with it."""

    descriptor: int
    blob: Any


class Keeper:
    """Holds /dev/fuse descriptors by name, and executes the requests to store and fetch them, without socket I/O."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    def handle(self, message: dict[str, Any], descriptors: list[int]) -> tuple[dict[str, Any], list[int]]:
        """Execute one request, and return the reply and the descriptors to send with it.

        The method takes ownership of `descriptors`. The returned descriptors still belong to the keeper.
        """
        unused = list(descriptors)
        try:
            if message.get("version") != packet.VERSION:
                return _refuse(
                    f"unsupported protocol version {message.get('version')!r}; the keeper supports version "
                    f"{packet.VERSION}"
                )
            operation = message.get("op")
            name = message.get("name")
            if operation == "ping":
                return {"ok": True, "pid": os.getpid(), "count": len(self._entries)}, []
            if operation == "list":
                after = message.get("after")
                if isinstance(after, str):
                    return self._list_page(after), []
                return {"ok": True, "names": {key: kept.blob for key, kept in self._entries.items()}}, []
            if operation not in ("store", "get", "delete"):
                return _refuse(f"unknown operation {operation!r}")
            if not isinstance(name, str) or not name:
                return _refuse("the request needs a name")
            kept = self._entries.get(name)
            if operation == "store":
                return self._store(name, message.get("blob"), kept, unused)
            if operation == "delete":
                if kept is not None:
                    del self._entries[name]
                    os.close(kept.descriptor)
                return {"ok": True, "found": kept is not None}, []
            if kept is None:
                return _refuse(f"the keeper has no descriptor named {name!r}")
            return {"ok": True, "blob": kept.blob}, [kept.descriptor]
        finally:
            for descriptor in unused:
                os.close(descriptor)

    def _list_page(self, after: str) -> dict[str, Any]:
        names: dict[str, Any] = {}
        size = 0
        for name in sorted(name for name in self._entries if name > after):
            size += len(json.dumps({name: self._entries[name].blob}))
            # Half a packet leaves ample room for the rest of the reply. A page has at least one name, so that the
            # client always makes progress.
            if names and size > packet.MAX_PACKET // 2:
                return {"ok": True, "names": names, "more": True}
            names[name] = self._entries[name].blob
        return {"ok": True, "names": names}

    def _store(self, name: str, blob: Any, kept: _Entry | None, unused: list[int]) -> tuple[dict[str, Any], list[int]]:
        """Execute `store`. `kept` is the existing entry. A descriptor that is stored is removed from `unused`."""
        if not unused:
            if kept is None:
                return _refuse(f"the keeper has no descriptor named {name!r}, and the request contains none")
            kept.blob = blob
            return {"ok": True}, []
        descriptor = unused.pop(0)
        self._entries[name] = _Entry(descriptor, blob)
        if kept is not None:
            os.close(kept.descriptor)
        return {"ok": True}, []

    @property
    def count(self) -> int:
        return len(self._entries)


def _refuse(reason: str) -> tuple[dict[str, Any], list[int]]:
    return {"ok": False, "error": reason}, []


def _log(event: str, **fields: Any) -> None:
    line = {"ts": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), "component": "keeper", "event": event, **fields}
    try:
        print(json.dumps(line), file=sys.stderr, flush=True)
    # The reader of the log has exited. That must not stop the keeper.
    except OSError:
        return


def serve(path: str, keeper: Keeper) -> None:
    """Serve requests until SIGTERM or SIGINT. A client that violates the protocol only loses its connection."""
    stopping: list[int] = []
    # A signal writes to this socket, which ends the wait in `select`.
    wake_read, wake_write = socket.socketpair()
    wake_write.setblocking(False)
    signal.set_wakeup_fd(wake_write.fileno(), warn_on_full_buffer=False)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: stopping.append(number))
    for number in (signal.SIGHUP, signal.SIGPIPE):
        signal.signal(number, signal.SIG_IGN)
    listener = packet.listen(path)
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    selector.register(wake_read, selectors.EVENT_READ)
    _log("the keeper started and is serving requests", socket=path, pid=os.getpid())
    while not stopping:
        for key, _ in selector.select():
            if key.fileobj is listener:
                _accept(listener, selector)
            elif key.fileobj is not wake_read:
                connection = key.fileobj
                assert isinstance(connection, socket.socket)
                try:
                    alive = _handle_request(connection, keeper)
                except (OSError, ValueError, TypeError) as error:
                    _log("closed a client connection after an error", reason=repr(error))
                    alive = False
                if not alive:
                    selector.unregister(connection)
                    connection.close()
    _log("the keeper has stopped", descriptors=keeper.count)
    if keeper.count:
        _log("until the keeper runs again, a crash of a data process breaks its mount")


def _accept(listener: socket.socket, selector: selectors.BaseSelector) -> None:
    try:
        connection, _ = listener.accept()
    except OSError as error:
        _log("the keeper failed to accept a connection on its socket", reason=repr(error))
        # The process is probably out of descriptors. Pause to avoid a busy loop.
        time.sleep(0.05)
        return
    connection.setblocking(False)
    if len(selector.get_map()) > _MAX_CLIENTS:
        connection.close()
        return
    selector.register(connection, selectors.EVENT_READ)


def _handle_request(connection: socket.socket, keeper: Keeper) -> bool:
    """Handle one request. Return False if the client has closed the connection."""
    received = packet.receive(connection)
    if received is None:
        return False
    packet.send(connection, *keeper.handle(*received))
    return True


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="curve-keeper",
        description="Hold the FUSE connections of this node open while their data processes restart.",
    )
    parser.add_argument("--socket", default="/var/lib/curve/volumehost/keeper.sock")
    path = parser.parse_args().socket
    os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
    lock = os.open(path + ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        sys.exit(f"curve-keeper: {path}: another keeper is serving this socket")
    serve(path, Keeper())


if __name__ == "__main__":
    launcher(__name__)()
