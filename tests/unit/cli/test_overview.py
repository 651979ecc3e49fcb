"""The help of `curve` fits on one screen, and `--help-all` has the rest."""

import re
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from curve_storage.cli.main import app
from curve_storage.cli.overview import COMMON_COMMANDS

PROGRAM: Any = typer.main.get_command(app)


@pytest.mark.parametrize("arguments", [["--help"], ["-h"], []])
def test_help_fits_on_one_screen_with_the_prompt(arguments: list[str]) -> None:
    lines = CliRunner().invoke(app, arguments).output.splitlines()
    assert len(COMMON_COMMANDS) < len(lines) < 24
    assert max(map(len, lines)) <= 80
    assert any("--help-all" in line for line in lines)


def test_common_commands_exist() -> None:
    assert COMMON_COMMANDS.keys() <= PROGRAM.commands.keys()


def test_help_all_lists_every_command() -> None:
    result = CliRunner().invoke(app, ["--help-all"])
    assert result.exit_code == 0
    for_users = {name for name, command in PROGRAM.commands.items() if not command.hidden}
    assert for_users <= set(re.findall(r"(?m)^\W+([\w-]+) ", result.output))
