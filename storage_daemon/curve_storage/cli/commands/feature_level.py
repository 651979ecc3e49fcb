"""`curve feature-level …`: what the daemons of the cluster may make use of, see docs/versions.md."""

from __future__ import annotations

from typing import Any

import typer

from curve_storage.cli.connect import ConfigOption, OutputOption, mds, run
from curve_storage.cli.output import Format, plain, show
from curve_storage.proto import mds_pb2

app = typer.Typer(help="What all daemons understand, and may make use of.", no_args_is_help=True)


def sentence(level: dict[str, Any]) -> str:
    text = f"the cluster is at feature level {level['level']}"
    return f"{text}. {level['next']}: {level['note']}" if level["next"] else text


@app.command("show")
def show_level(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the level, and what a higher one waits for."""

    async def work() -> dict[str, Any]:
        async with mds(config) as client:
            return plain((await client.admin.GetStatus(mds_pb2.Empty())).feature_level)

    level = run(work())
    show(level, output, lambda out: out.print(sentence(level)))


@app.command("raise")
def raise_level(config: ConfigOption = None) -> None:
    """Raise it now, when all daemons know a higher one. The release before cannot come back after that."""

    async def work() -> dict[str, Any]:
        async with mds(config) as client:
            return plain(await client.admin.RaiseFeatureLevel(mds_pb2.Empty()))

    print(sentence(run(work())))
