"""The settings for an aiohttp server to which anyone can send requests.

Serve it with `curve_storage.system.listener.serve_protocol`, and close the connection with each response, because
aiohttp answers pipelined requests without yielding to the event loop.
"""

import logging
from typing import Any, Final

from aiohttp.http import HttpProcessingError


def _is_fault_of_server(record: logging.LogRecord) -> bool:
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


# aiohttp logs a traceback for each malformed request, with which anyone could fill the log.
_logger = logging.getLogger("aiohttp.server.public")
_logger.addFilter(_is_fault_of_server)

SERVER_OPTIONS: Final[dict[str, Any]] = {
    "logger": _logger,
    "access_log": None,
    # A body is neither decompressed nor read after its request has been answered.
    "auto_decompress": False,
    "lingering_time": 0,
    "max_headers": 64,
    # This is also the number of seconds within which a client must send its first request.
    "keepalive_timeout": 10,
}
