"""The only way in which `curve` and `kubectl curve` write text for people.

Any text may contain names and messages that others have chosen, so everything here escapes control characters and
interprets no markup. That includes line breaks, with which a name could forge a line. To print several lines, pass
each as an argument of `say` or as a member of a `rich.console.Group`.
"""

import sys
from collections.abc import Iterable

import typer
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from curve_storage.untrusted import printable

_PIPE_WIDTH = 200


def say(*lines: object, err: bool = False) -> None:
    """Print each argument as one line on standard output, or with `err` on standard error."""
    print(*map(printable, lines), sep="\n", file=sys.stderr if err else sys.stdout, flush=True)


def confirm(question: str) -> None:
    """Ask a question, and end the command unless the answer is yes."""
    typer.confirm(printable(question), abort=True)


def escape(text: str | Text) -> Text:
    """Return text for Rich without control characters. A table needs this to compute the widths of its columns."""
    if isinstance(text, str):
        return Text(printable(text))
    if text.plain.isprintable():
        return text
    return Text(printable(text.plain), text.style, end=text.end)


class _EscapingConsole(Console):
    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        # Rich calls this for every part of what it prints, such as each cell of a table.
        if isinstance(renderable, str | Text):
            renderable = escape(renderable)
        return super().render(renderable, options)


def console(*, err: bool = False) -> Console:
    """Return a console for tables and colors on standard output, or with `err` on standard error.

    It wraps lines only on a terminal.
    """
    is_terminal = (sys.stderr if err else sys.stdout).isatty()
    return _EscapingConsole(
        stderr=err,
        width=None if is_terminal else _PIPE_WIDTH,
        soft_wrap=not is_terminal,
        markup=False,
        emoji=False,
        highlight=False,
    )
