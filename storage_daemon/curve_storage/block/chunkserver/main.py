"""The entry point of `curve-chunkserver --config FILE`. `replica_server.entrypoint` documents the exit codes."""

from __future__ import annotations

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.daemon import ChunkServer
from curve_storage.replica_server import entrypoint


def main() -> None:
    entrypoint.run("chunkserver", "Serves one disk of a Curve cluster", ChunkServerConfig, ChunkServer)


if __name__ == "__main__":
    main()
