"""Extract the cause of a container's exit from its termination message.

The message is either an error that the program wrote or the tail of its log.
"""

import json
import re

MAX_LENGTH = 1000
"""The maximum length of an extracted exit cause, in characters. A condition's message may contain several."""

_ERROR_PREFIX = re.compile(r"curve-[a-z]+: ")
_TRACEBACK_FRAME = re.compile(r'\s+File ".*", line \d+')
_FATAL = ("error", "critical", "fatal", "panic")


def extract_exit_cause(message: str) -> str:
    """Return why a container exited, as one line taken from its termination message.

    Return "" if the message contains only ordinary log lines.
    """
    lines = [line for line in message.splitlines() if line.strip()]
    error_lines = [number for number, line in enumerate(lines) if _ERROR_PREFIX.match(line)]
    # The daemon may keep logging after its error message while it shuts down.
    if error_lines:
        relevant = [line for line in lines[error_lines[-1] :] if not _is_log_record(line)]
    elif lines and _is_log_record(lines[-1]):
        relevant = _error_text(lines[-1])
    elif any(map(_TRACEBACK_FRAME.match, lines)):
        # The last line of a Python traceback has the exception.
        relevant = lines[-1:]
    else:
        # Take whatever follows the last log record.
        relevant = lines[max((number + 1 for number, line in enumerate(lines) if _is_log_record(line)), default=0) :]
    return " ".join(" ".join(relevant).split())[:MAX_LENGTH]


def _is_log_record(line: str) -> bool:
    """Return whether the line is a JSON log record. Only its end is checked, because the kubelet may cut the start."""
    return line.endswith("}") and '":' in line


def _error_text(line: str) -> list[str]:
    """Return the text of a log record if its level is error or worse. Curve logs it as `event`, and etcd as `msg`."""
    try:
        record = json.loads(line)
    except ValueError:
        return []
    if record.get("level") not in _FATAL:
        return []
    return [": ".join(str(record[key]) for key in ("event", "msg", "error") if record.get(key))]
