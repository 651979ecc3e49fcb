"""The entry point of `curve-chunkserver --config FILE`. `replica_server.entrypoint` documents the exit codes."""

from curve_storage.block.chunkserver.config import ChunkServerConfig
from curve_storage.block.chunkserver.daemon import ChunkServer
from curve_storage.block.chunkserver.processes import supervisor
from curve_storage.replica_server import entrypoint
from curve_storage.startup.programs import launcher
from curve_storage.system.collector_pauses import limit_pauses


def main() -> None:
    # Each chunk of a volume with snapshots takes several objects, and a large disk has a million chunks.
    limit_pauses()
    entrypoint.run("chunkserver", "Serves one disk of a Curve cluster", ChunkServerConfig, _serve_disk)


def _serve_disk(config: ChunkServerConfig) -> int:
    supervisor.check_process_count(config)
    if config.processes > 1:
        return supervisor.run(config)
    return entrypoint.serve("chunkserver", config, ChunkServer)


if __name__ == "__main__":
    launcher(__name__)()
