"""Tests that the `curve` commands which errors, health reasons and help texts recommend really exist."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from curve_storage.cli.main import app

ROOT = Path(__file__).parents[3]
PROGRAM = get_command(app)
# A command is either quoted, which may be only a mention, or follows a colon, in which case it must be complete.
COMMAND = re.compile(r"`curve (?P<quoted>[^`]+)`|: curve (?P<complete>[a-z].*?)(?=[.,;] |[.`\n]|$)")


def strings(node: ast.AST) -> Iterator[str]:
    """Yield the string literals below a node, with X in place of each value in an f-string."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


def find_problem(match: re.Match[str]) -> str:
    """Return what is wrong with a command in a message, or an empty string."""
    words = (match["quoted"] or match["complete"]).split()
    command: Any = PROGRAM
    while words and hasattr(command, "commands") and not words[0].startswith("-"):
        if words[0] == "X":
            # The name of the command is computed.
            return ""
        if (command := command.commands.get(words.pop(0))) is None:
            return "no such command"
    options = {"--help", *(option for each in command.params for option in each.opts)}
    if not {word.removesuffix("X") for word in words if word.startswith("--")} <= options:
        return "no such option"
    required = [each for each in command.params if each.required]
    if match["complete"] and (hasattr(command, "commands") or len(words) < len(required)):
        return "incomplete"
    return ""


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("Run `curve volume shrink`", "no such command"),
        ("Run `curve volume delete --now`", "no such option"),
        ("Create one: curve pool create", "incomplete"),
        ("Create one: curve pool create NAME. Then retry", ""),
    ],
)
def test_invalid_commands_are_detected(text: str, problem: str) -> None:
    assert [find_problem(match) for match in COMMAND.finditer(text)] == [problem]


def test_commands_in_messages_exist_and_are_complete() -> None:
    sources = {path: path.read_text() for path in ROOT.glob("*/curve_*/**/*.py")}
    found = [
        (path.name, match)
        for path, source in sources.items()
        if "curve " in source
        for text in strings(ast.parse(source))
        for match in COMMAND.finditer(text)
    ]
    assert len(found) > 100
    assert not [(name, match[0], problem) for name, match in found if (problem := find_problem(match))]
