"""Tests that the help of every command renders, although Rich treats square brackets in it as markup."""

from collections.abc import Iterator
from typing import Any

import typer.main

from curve_storage.cli.main import app


def contexts(command: Any, name: str, parent: Any = None) -> Iterator[Any]:
    context = command.context_class(command, info_name=name, parent=parent)
    yield context
    for child_name, child in getattr(command, "commands", {}).items():
        yield from contexts(child, child_name, context)


def test_help_of_every_command_is_rendered() -> None:
    rendered = []
    for context in contexts(typer.main.get_command(app), "curve"):
        context.get_help()
        rendered.append(context.command_path)
    assert "curve fs create" in rendered
