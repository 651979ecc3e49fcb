"""The `curve dashboard` command, which serves the web dashboard on this machine."""

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from curve_storage.cli.commands.diagnose import MetricsOption, open_collector
from curve_storage.cli.connect import ConfigOption
from curve_storage.cli.terminal import say
from curve_storage.errors import InUse


def dashboard(
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port on 127.0.0.1. 0 chooses a free one.")] = 0,
    actions: Annotated[bool, typer.Option("--actions", help="Allow changes, such as expanding a volume.")] = False,
    metrics: MetricsOption = None,
    config: ConfigOption = None,
) -> None:
    """Serve the web dashboard on this machine until interrupted, and print a link that signs you in."""
    asyncio.run(_serve(port, actions, metrics, config))


async def _serve(port: int, actions: bool, metrics: list[str] | None, config: Path | None) -> None:
    # The web server is imported here so that it does not slow down the start of every other command.
    from curve_storage.dashboard.backend import Backend
    from curve_storage.dashboard.local import CommandActions, TokenAccess
    from curve_storage.dashboard.server import create_app, serving

    access = TokenAccess()
    async with open_collector(config, metrics) as collect:
        backend = Backend(
            "Local cluster", collect, access, CommandActions(config) if actions else None, secure_cookie=False
        )
        try:
            async with serving(create_app(backend), "127.0.0.1", port) as bound:
                say(f"Dashboard: http://127.0.0.1:{bound}/login#token={access.token}")
                await asyncio.Event().wait()
        except OSError as error:
            raise InUse(f"cannot serve the dashboard: {error.strerror}", todo="Choose another --port") from error
