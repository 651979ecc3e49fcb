"""Run `curve dashboard` in the background, until the playground is stopped."""

import asyncio
import os
import re
import sys
import time

from curve_storage.client.config import PLAYGROUND_VARIABLE
from curve_storage.errors import Unavailable
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.playground.processes import MARK, command_line, find_marked, is_alive, spawn
from curve_storage.playground.readiness import POLL_INTERVAL, last_lines

_ARGUMENTS = ["-m", "curve_storage.cli.main", "dashboard"]


class BackgroundDashboard:
    """Starts the dashboard of a playground without waiting for it, unless it is already running."""

    def __init__(self, layout: PlaygroundLayout) -> None:
        # The output contains the token, so it is private and is not kept with the logs.
        self._output = layout.directory / "config" / "dashboard.out"
        # All processes of a playground have its ID, the *mark*, in the environment variable MARK.
        running = [each for each in find_marked(layout.state.mark) if command_line(each.pid)[1:] == _ARGUMENTS]
        if running:
            self._process = running[0]
            return
        self._output.unlink(missing_ok=True)
        self._output.touch(0o600)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("CURVE_")}
        environment |= {MARK: layout.state.mark, PLAYGROUND_VARIABLE: str(layout.directory)}
        self._process = spawn([sys.executable, *_ARGUMENTS], self._output, environment)

    async def wait_for_link(self, timeout: float) -> str:
        """Return the sign-in link, or raise Unavailable if the dashboard does not start within `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while is_alive(self._process) and time.monotonic() < deadline:
            if found := re.search(r"(http://\S+#token=\S+)\n", self._output.read_text()):
                return found[1]
            await asyncio.sleep(POLL_INTERVAL)
        raise Unavailable(f"the dashboard did not start: {last_lines(self._output)}", todo="Run `curve dashboard`")
