"""Extract the cause of a container's exit from its termination message.

The message is either an error that the program wrote or the tail of its log.
"""

from __future__ import annotations

import json
import re

LONGEST = 1000
"""The maximum length of the result in characters. A condition's message may contain several results."""

_COMPLAINT = re.compile(r"curve-[a-z]+: ")
_FRAME = re.compile(r'\s+File ".*", line \d+')
_FATAL = ("error", "critical", "fatal", "panic")


def last_words(message: str) -> str:
    """Return the cause as one line, or "" if the message contains only ordinary log lines."""
    lines = [line for line in message.splitlines() if line.strip()]
    complaints = [number for number, line in enumerate(lines) if _COMPLAINT.match(line)]
    # The daemon may keep logging after its error message while it shuts down.
    if complaints:
        said = [line for line in lines[complaints[-1] :] if not _logged(line)]
    elif lines and _logged(lines[-1]):
        said = _fatal(lines[-1])
    elif any(map(_FRAME.match, lines)):
        said = lines[-1:]
    else:
        said = lines[max((number + 1 for number, line in enumerate(lines) if _logged(line)), default=0) :]
    return " ".join(" ".join(said).split())[:LONGEST]


def _logged(line: str) -> bool:
    """Return whether the line is a JSON log record. Only its end is checked, because the kubelet may cut the start."""
    return line.endswith("}") and '":' in line


def _fatal(line: str) -> list[str]:
    """Return the text of a log record if its level is error or worse. Curve logs it as `event`, and etcd as `msg`."""
    try:
        record = json.loads(line)
    except ValueError:
        return []
    if record.get("level") not in _FATAL:
        return []
    return [": ".join(str(record[key]) for key in ("event", "msg", "error") if record.get(key))]
