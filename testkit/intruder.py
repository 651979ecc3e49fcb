"""An intruder who has stolen a cluster's credentials, and tries them on open and on new connections.

This module imports only the product, so that a test can also run its source in a pod. It then reads a `Loot` as one
line of JSON, and prints the result of `Intruder.try_everything` for each further line.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import grpc
import msgspec

from curve_storage.errors import CurveError, Unauthenticated, Unavailable
from curve_storage.rpc.channel import read_credentials, tcp_channel
from curve_storage.startup.config import TlsFiles
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.token import CLUSTER_SCOPE, Keyring

_TIMEOUT_SECONDS = 10.0


class Loot(msgspec.Struct):
    """What the intruder knows.

    Attributes:
        admin: The data of the administrator's Secret. `etcd` and `keyring` are those of the other Secrets.
        current_tls: A directory with valid TLS files, from which the intruder learns the CAs that are trusted later.
            Its certificate serves to try the stolen token key alone. `current_etcd_tls` is the same for etcd.
    """

    admin: dict[str, str]
    etcd: dict[str, str]
    keyring: str
    current_tls: str
    current_etcd_tls: str
    mds_address: str
    chunkserver_address: str
    etcd_address: str


class _Connections:
    """One connection to each kind of server, with a stolen certificate."""

    def __init__(self, loot: Loot, admin: TlsFiles, etcd: TlsFiles, token: bytes) -> None:
        self._loot = loot
        self._data = ChannelPool(token=lambda: token, client="intruder", tls=admin)
        self._mds = tcp_channel(loot.mds_address, read_credentials(admin))
        options = [("grpc.ssl_target_name_override", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        self._etcd = grpc.aio.secure_channel(loot.etcd_address, read_credentials(etcd), options=options)

    async def try_each(self) -> dict[str, bool]:
        mds: Any = self._mds.unary_unary("/curve.mds.v1.Admin/GetStatus")
        etcd: Any = self._etcd.unary_unary("/etcdserverpb.Maintenance/Status")
        return {
            "data port": await _is_served(_call_data_port(self._data, self._loot)),
            "MDS": await _is_served(mds(b"", timeout=_TIMEOUT_SECONDS)),
            "etcd": await _is_served(etcd(b"", timeout=_TIMEOUT_SECONDS)),
        }

    async def close(self) -> None:
        for each in (self._data, self._mds, self._etcd):
            await each.close()


class Intruder:
    """Keeps connections open with stolen credentials. `directory` receives its copies of them."""

    def __init__(self, loot: Loot, directory: Path) -> None:
        self._loot = loot
        self._admin = _write_files(directory / "admin", loot.admin)
        self._etcd = _write_files(directory / "etcd", loot.etcd)
        (directory / "keyring.json").write_text(loot.keyring)
        keyring = Keyring.load(directory / "keyring.json")
        self._token = keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=time.time() + 7200)
        self._open = _Connections(loot, self._admin, self._etcd, self._token)

    async def try_everything(self) -> dict[str, bool]:
        """Return whether each way into the cluster works."""
        loot = self._loot
        # The intruder must not fail merely because it does not trust the servers' new certificates.
        admin = self._admin.model_copy(update={"ca": Path(loot.current_tls, "ca.crt")})
        etcd = self._etcd.model_copy(update={"ca": Path(loot.current_etcd_tls, "ca.crt")})
        new = _Connections(loot, admin, etcd, self._token)
        valid = ChannelPool(token=lambda: self._token, client="intruder", tls=_files_in(Path(loot.current_tls)))
        try:
            return {
                **{f"open connection to {name}": works for name, works in (await self._open.try_each()).items()},
                **{f"new connection to {name}": works for name, works in (await new.try_each()).items()},
                "token with a valid certificate": await _is_served(_call_data_port(valid, loot)),
            }
        finally:
            await new.close()
            await valid.close()

    async def close(self) -> None:
        await self._open.close()


def _call_data_port(pool: ChannelPool, loot: Loot) -> Awaitable[object]:
    return pool.channel(loot.chunkserver_address).call(MessageType.CHUNK_FETCH, b"", timeout=_TIMEOUT_SECONDS)


async def _is_served(call: Awaitable[object]) -> bool:
    """Return whether a call gets past authentication. A complaint about the request shows that it has."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        was_answered = any(key.startswith("curve") for key, _ in error.trailing_metadata() or ())
        return was_answered and error.code() != grpc.StatusCode.UNAUTHENTICATED
    except CurveError as error:
        return not isinstance(error, Unauthenticated | Unavailable)
    return True


def _files_in(directory: Path) -> TlsFiles:
    return TlsFiles(ca=directory / "ca.crt", cert=directory / "tls.crt", key=directory / "tls.key")


def _write_files(directory: Path, contents: dict[str, str]) -> TlsFiles:
    directory.mkdir(parents=True)
    for name, text in contents.items():
        (directory / name).write_text(text)
    return _files_in(directory)


async def _main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        intruder = Intruder(msgspec.json.decode(sys.stdin.readline(), type=Loot), Path(directory))
        while await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await intruder.try_everything()), flush=True)
        await intruder.close()


if __name__ == "__main__":
    asyncio.run(_main())
