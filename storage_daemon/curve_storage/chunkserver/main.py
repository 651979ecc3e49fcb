"""`curve-chunkserver --config FILE`. Exit codes: see `replica.program`."""

from __future__ import annotations

from curve_storage.chunkserver.config import ChunkServerConfig
from curve_storage.chunkserver.daemon import ChunkServer
from curve_storage.replica import program


def main() -> None:
    program.run("chunkserver", "Serves one disk of a Curve cluster", ChunkServerConfig, ChunkServer)


if __name__ == "__main__":
    main()
