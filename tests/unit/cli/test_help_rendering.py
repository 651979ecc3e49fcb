"""Tests that the help of every command renders, although Rich treats square brackets in it as markup."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from curve_storage.cli.main import app


def contexts(command: Any, name: str, parent: Any = None) -> Iterator[Any]:
    context = command.context_class(command, info_name=name, parent=parent)
    yield context
    for child_name, child in getattr(command, "commands", {}).items():
        yield from contexts(child, child_name, context)


@pytest.mark.medium
def test_help_of_every_command_is_rendered() -> None:
    rendered = []
    for context in contexts(get_command(app), "curve"):
        context.get_help()
        rendered.append(context.command_path)
    assert "curve fs create" in rendered


def test_optional_and_repeated_arguments_are_bracketed_once() -> None:
    usages = [" ".join(each.command.collect_usage_pieces(each)) for each in contexts(get_command(app), "curve")]
    reference = (Path(__file__).parents[3] / "docs" / "reference" / "cli.md").read_text()
    usages += re.findall(r"^(?:###|\|) `([^`]+)`", reference, re.MULTILINE)
    assert "[OPTIONS] {NAME} [NODE]..." in usages and "curve fs publish NAME [NODE...] [OPTIONS]" in usages
    assert not [usage for usage in usages if "[[" in usage or usage.count("[") != usage.count("]")]
