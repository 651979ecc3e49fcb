"""Pass the output of a command in a pod on to the user, without letting the pod's node control the terminal."""

import codecs
import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, TextIO

from curve_storage.untrusted import printable

_READ_BYTES = 65536
_CURSOR_UP = "\x1b[1A"
_RESET = "\x1b[0m\x1b[?25h"
"""Restores the default colors, and shows the cursor."""
_LAYOUT = re.compile(r"([\n\t])")
_REDRAWING = re.compile(r"([\n\t\r]|\x08 \x08|\x1b\[(?:[0-9;]{0,40}m|2K|1A|\?25[hl]))")
"""What Rich needs for colors, progress bars and live tables, and the echo of the backspace key."""
_UNFINISHED = re.compile(r"\x1b(?:\[[0-9;?]{0,40})?\Z")
"""Matches an escape sequence that is cut off at the end of a read. It is held back until the rest arrives."""


class OutputFilter:
    """Escapes the control characters in a stream of UTF-8, other than line breaks and tabs.

    With `may_redraw`, the stream may also choose colors, and rewrite the lines that it has printed itself.
    """

    def __init__(self, *, may_redraw: bool) -> None:
        self._allowed = _REDRAWING if may_redraw else _LAYOUT
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        self._unfinished = ""
        self._own_lines = 0

    def feed(self, data: bytes) -> str:
        """Return the text to print for the next part of the stream. An empty part ends the stream."""
        text = self._unfinished + self._decoder.decode(data, final=not data)
        self._unfinished = ""
        if data and (found := _UNFINISHED.search(text)):
            self._unfinished = found[0]
            text = text[: found.start()]
        # Every second part is an allowed control sequence.
        parts = self._allowed.split(text)
        return "".join(self._follow(part) if index % 2 else printable(part) for index, part in enumerate(parts))

    def _follow(self, sequence: str) -> str:
        """Return an allowed control sequence, or "" if it would move the cursor above the stream's own output."""
        if sequence == "\n":
            self._own_lines += 1
        elif sequence == _CURSOR_UP:
            if not self._own_lines:
                return ""
            self._own_lines -= 1
        return sequence


@contextmanager
def relay(source: IO[bytes] | None, target: TextIO, *, may_redraw: bool = False) -> Iterator[None]:
    """Copy a pipe, if there is one, through an `OutputFilter` in the background. Finally, wait for the pipe's end."""
    if source is None:
        yield
        return
    thread = threading.Thread(target=_copy, args=(source, target, may_redraw), daemon=True)
    thread.start()
    try:
        yield
    finally:
        thread.join()


def _copy(source: IO[bytes], target: TextIO, may_redraw: bool) -> None:
    output = OutputFilter(may_redraw=may_redraw)
    # If the reader has gone, as `head` does, closing the source ends the writer too.
    with source, suppress(BrokenPipeError):
        while data := os.read(source.fileno(), _READ_BYTES):
            _write(target, output.feed(data))
        _write(target, output.feed(b"") + (_RESET if may_redraw else ""))


def _write(target: TextIO, text: str) -> None:
    """Write past the buffer of `target`, which Python would fail to flush at its exit if the reader has gone."""
    data = text.encode()
    while data:
        data = data[os.write(target.fileno(), data) :]
