"""Why a container ended, from its termination message: its own refusal, or the end of its log. Pure."""

from __future__ import annotations

import json
import re

LONGEST = 1000
"""Characters; several of these make one condition."""

_COMPLAINT = re.compile(r"curve-[a-z]+: ")
_FRAME = re.compile(r'\s+File ".*", line \d+')
_FATAL = ("error", "critical", "fatal", "panic")


def last_words(message: str) -> str:
    """In one line; empty when the message tells nothing of the end, as ordinary lines of a log do."""
    lines = [line for line in message.splitlines() if line.strip()]
    complaints = [number for number, line in enumerate(lines) if _COMPLAINT.match(line)]
    if complaints:  # the log may go on while the daemon stops
        said = [line for line in lines[complaints[-1] :] if not _logged(line)]
    elif lines and _logged(lines[-1]):
        said = _fatal(lines[-1])
    elif any(map(_FRAME.match, lines)):
        said = lines[-1:]
    else:
        said = lines[max((number + 1 for number, line in enumerate(lines) if _logged(line)), default=0) :]
    return " ".join(" ".join(said).split())[:LONGEST]


def _logged(line: str) -> bool:
    """By its end: the kubelet cuts off the beginning."""
    return line.endswith("}") and '":' in line


def _fatal(line: str) -> list[str]:
    """`event` is our word, `msg` that of etcd."""
    try:
        record = json.loads(line)
    except ValueError:
        return []
    if record.get("level") not in _FATAL:
        return []
    return [": ".join(str(record[key]) for key in ("event", "msg", "error") if record.get(key))]
