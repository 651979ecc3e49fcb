"""Argument parsing, console tables and JSON output that the benchmarks share."""

import argparse
import json
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table


def subset_of(known: Collection[str]) -> Callable[[str], list[str]]:
    """Return an argparse type that parses a comma-separated, possibly empty, subset of `known`."""

    def parse(text: str) -> list[str]:
        names = [name for part in text.split(",") if (name := part.strip())]
        for name in names:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return names

    return parse


def columns(titles: Sequence[str], *, left: Collection[str]) -> Table:
    """Return an empty table whose columns are right-aligned unless they are listed in `left`."""
    out = Table(box=None, pad_edge=False, header_style="bold", show_edge=False)
    for title in titles:
        out.add_column(title, justify="left" if title in left else "right", no_wrap=True)
    return out


def console(width: int) -> Console:
    """Return a console that is `width` characters wide when standard output is not a terminal."""
    return Console(width=None if sys.stdout.isatty() else width, highlight=False)


def has_missed_goal(table: Table) -> bool:
    """Return whether a verdict in the table says that a goal was missed."""
    return any(str(cell).lower().endswith("missed") for column in table.columns for cell in column.cells)


def exit_if_missed(table: Table) -> None:
    """Exit with status 1 if the table shows a missed goal."""
    if has_missed_goal(table):
        sys.exit("bench: a goal was missed")


def write(path: Path, figures: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(figures, indent=2) + "\n")
