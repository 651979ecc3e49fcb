"""The `curve fs warmup` command, which needs only a mounted directory and no access to the cluster."""

import time
from typing import Annotated

import typer

from curve_storage.cli.connect import OutputOption
from curve_storage.cli.output import Format, show, size
from curve_storage.cli.terminal import say

EXIT_NOT_CACHED = 5
_PROGRESS_SECONDS = 2.0


def warmup(
    path: Annotated[str, typer.Argument(metavar="PATH", help="A file or directory in a mounted file system.")],
    check: Annotated[bool, typer.Option("--check", help="Only report how much is cached.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Load a file, or all files below a directory, into the cache on this node. Needs only permission to read them.

    The exit status is 7 if the files do not fit into the cache. With --check, it is 5 unless everything is cached.
    """
    from curve_storage.fs.admin import warmup as warming

    next_report = 0.0

    def report_progress(done: int, total: int) -> None:
        nonlocal next_report
        if time.monotonic() >= next_report:
            next_report = time.monotonic() + _PROGRESS_SECONDS
            say(f"warming up: {_format_share(done, total)}", err=True)

    files = warming.check(path) if check else warming.warm_up(path, report_progress)
    cached = sum(file.cached for file in files)
    total = sum(file.size for file in files)
    complete = sum(file.cached == file.size for file in files)
    show(
        {"files": len(files), "cached_files": complete, "bytes": total, "cached_bytes": cached},
        output,
        lambda out: out.print(f"cached: {complete} of {len(files)} files, {_format_share(cached, total)}"),
    )
    if cached < total:
        if check:
            raise typer.Exit(EXIT_NOT_CACHED)
        say("warning: files that changed during the warm-up are not completely cached", err=True)


def _format_share(part: int, total: int) -> str:
    # Round down, so that 100 % means everything.
    return f"{size(part)} of {size(total)} ({100 * part // total if total else 100} %)"
