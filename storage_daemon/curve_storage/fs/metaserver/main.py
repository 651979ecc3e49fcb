"""The entry point of `curve-metaserver --config FILE`. See `replica_server.entrypoint` for the exit codes."""

from functools import partial

from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.metaserver.daemon import MetaServer
from curve_storage.replica_server import entrypoint
from curve_storage.startup.programs import launcher


def main() -> None:
    serve = partial(entrypoint.serve, "metaserver", create_server=MetaServer)
    entrypoint.run("metaserver", "Stores the file system metadata of a Curve cluster", MetaServerConfig, serve)


if __name__ == "__main__":
    launcher(__name__)()
