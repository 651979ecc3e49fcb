"""`curve-metaserver --config FILE`. Exit codes: see `replica.program`."""

from __future__ import annotations

from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.metaserver.daemon import MetaServer
from curve_storage.replica_server import entrypoint


def main() -> None:
    entrypoint.run("metaserver", "Keeps metadata of the file systems of a Curve cluster", MetaServerConfig, MetaServer)


if __name__ == "__main__":
    main()
