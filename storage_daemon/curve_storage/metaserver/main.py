"""`curve-metaserver --config FILE`. Exit codes: see `replica.program`."""

from __future__ import annotations

from curve_storage.metaserver.config import MetaServerConfig
from curve_storage.metaserver.daemon import MetaServer
from curve_storage.replica import program


def main() -> None:
    program.run("metaserver", "Keeps metadata of the file systems of a Curve cluster", MetaServerConfig, MetaServer)


if __name__ == "__main__":
    main()
