"""An intruder who has stolen a cluster's credentials, and tries them on open and on new connections.

This module imports only the product, so that a test can also run its source in a pod. It then reads one `Target` from
each line, as JSON. It steals from the first, and prints the result of `Intruder.try_everything` for each further one.
"""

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


class Credentials(msgspec.Struct):
    """The data of the Secrets of the administrator and of etcd's clients, and the text of the token keyring."""

    admin: dict[str, str]
    etcd: dict[str, str]
    keyring: str


class Target(msgspec.Struct):
    """The cluster at one moment. Its servers get other addresses when they restart.

    Attributes:
        valid: The credentials that the cluster uses at this moment.
    """

    valid: Credentials
    mds_address: str
    chunkserver_address: str
    etcd_address: str


class _Connections:
    """One connection to each kind of server. `directory` receives the TLS files."""

    def __init__(self, credentials: Credentials, target: Target, directory: Path) -> None:
        directory = Path(tempfile.mkdtemp(dir=directory))
        # The intruder must not fail merely because it does not trust the servers' new certificates.
        admin = _write_files(directory / "admin", credentials.admin | {"ca.crt": target.valid.admin["ca.crt"]})
        etcd = _write_files(directory / "etcd", credentials.etcd | {"ca.crt": target.valid.etcd["ca.crt"]})
        (directory / "keyring.json").write_text(credentials.keyring)
        keyring = Keyring.load(directory / "keyring.json")
        token = keyring.sign(CLUSTER_SCOPE, epoch=0, rights="rw", expires=time.time() + 7200)
        self._chunkserver_address = target.chunkserver_address
        self._data = ChannelPool(token=lambda: token, client="intruder", tls=admin)
        self._mds = tcp_channel(target.mds_address, read_credentials(admin))
        options = [("grpc.ssl_target_name_override", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        self._etcd = grpc.aio.secure_channel(target.etcd_address, read_credentials(etcd), options=options)

    async def try_each(self) -> dict[str, bool]:
        data = self._data.channel(self._chunkserver_address)
        mds: Any = self._mds.unary_unary("/curve.mds.v1.Admin/GetStatus")
        etcd: Any = self._etcd.unary_unary("/etcdserverpb.Maintenance/Status")
        return {
            "data port": await _is_served(data.call(MessageType.CHUNK_FETCH, b"", timeout=_TIMEOUT_SECONDS)),
            "MDS": await _is_served(mds(b"", timeout=_TIMEOUT_SECONDS)),
            "etcd": await _is_served(etcd(b"", timeout=_TIMEOUT_SECONDS)),
        }

    async def close(self) -> None:
        for each in (self._data, self._mds, self._etcd):
            await each.close()


class Intruder:
    """Steals the credentials that `target` uses now, and keeps connections open with them."""

    def __init__(self, target: Target, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self._directory = directory
        self._stolen = target.valid
        self._open = _Connections(self._stolen, target, directory)

    async def try_everything(self, target: Target) -> dict[str, bool]:
        """Return whether each way into the cluster works.

        Raises:
            AssertionError: Valid credentials fail too, so a refusal would prove nothing.
        """
        control = await self._connect_and_try(target.valid, target)
        assert all(control.values()), f"valid credentials do not work: {control}"
        old = await self._open.try_each()
        new = await self._connect_and_try(self._stolen, target)
        only_token_stolen = msgspec.structs.replace(target.valid, keyring=self._stolen.keyring)
        return {
            **{f"open connection to {name}": works for name, works in old.items()},
            **{f"new connection to {name}": works for name, works in new.items()},
            "token with a valid certificate": (await self._connect_and_try(only_token_stolen, target))["data port"],
        }

    async def _connect_and_try(self, credentials: Credentials, target: Target) -> dict[str, bool]:
        connections = _Connections(credentials, target, self._directory)
        try:
            return await connections.try_each()
        finally:
            await connections.close()

    async def close(self) -> None:
        await self._open.close()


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


def _write_files(directory: Path, contents: dict[str, str]) -> TlsFiles:
    directory.mkdir(parents=True)
    for name, text in contents.items():
        (directory / name).write_text(text)
    return TlsFiles(ca=directory / "ca.crt", cert=directory / "tls.crt", key=directory / "tls.key")


async def _main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        intruder = Intruder(msgspec.json.decode(sys.stdin.readline(), type=Target), Path(directory))
        while line := await asyncio.to_thread(sys.stdin.readline):
            target = msgspec.json.decode(line, type=Target)
            print(json.dumps(await intruder.try_everything(target)), flush=True)
        await intruder.close()


if __name__ == "__main__":
    asyncio.run(_main())
