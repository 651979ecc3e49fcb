"""The options and the output that the diagnostic commands of `curve` and `kubectl curve` share.

Scripts can tell the result from the exit status: 8 for a critical problem, 9 for one that is not critical, 10 if there
are only problems of single PVCs (the scope CLAIM), and 4 if the state could not be determined.
"""

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.console import RenderableType
from rich.live import Live

from curve_storage.cli.output import Format, print_trimmed, show, show_fields
from curve_storage.cli.terminal import console
from curve_storage.diagnosis import bundle, protection, render
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import CLAIM, CRITICAL, INFO, Explanation, Finding, Rates
from curve_storage.errors import InvalidArgument, NotFound, Unavailable
from curve_storage.system.atomic_file import open_private

_VERDICT_STATUSES = {"stuck": 8, "slow": 9, "degraded": 9, "unknown": 4}
"""The exit status for each verdict other than "healthy", the worst first."""

BundleOption = Annotated[
    Path | None, typer.Option("--from", help="Analyze this support bundle instead of the cluster.", show_default=False)
]
SecondsOption = Annotated[float, typer.Option("--seconds", min=1, help="Seconds for which to measure the I/O.")]


def show_result[T](result: T, renderer: Callable[[T], RenderableType], output: Format) -> None:
    """Print a result of `curve_storage.diagnosis` in the chosen format."""
    show(msgspec.to_builtins(result), output, lambda out: print_trimmed(out, renderer(result)))


def show_findings(findings: Sequence[Finding], output: Format) -> None:
    """Print findings, most important first, and exit with status 8, 9 or 10 unless the first is only informational."""
    show_result(findings, render.render_findings, output)
    if findings and (first := findings[0]).severity != INFO:
        if first.scope == CLAIM:
            raise typer.Exit(10)
        raise typer.Exit(8 if any(each.severity == CRITICAL and each.scope != CLAIM for each in findings) else 9)


def exit_with_verdict(explanations: Sequence[Explanation]) -> None:
    """Exit with status 8 if an explained PVC is stuck, 9 if one is slow or degraded, or 4 if its state is unknown.

    Return normally if all are healthy.
    """
    for verdict, status in _VERDICT_STATUSES.items():
        if any(each.verdict == verdict for each in explanations):
            raise typer.Exit(status)


def show_protection(state: ClusterState, is_wanted: Callable[[str], bool], subject: str, output: Format) -> None:
    """Print how well each PVC whose name passes `is_wanted` is protected against the loss of its data.

    `subject` names the PVC, if only one is wanted. Exits with 8 if one is unprotected, and with 9 if one is at risk.
    Otherwise, raises Unavailable if the protection of one is unknown.
    """
    rows = [row for row in protection.assess_protection(state) if is_wanted(row.name)]
    # `gap` says why the list of PVCs is incomplete, if it is. A missing PVC may then exist after all, and an empty
    # table would be misleading.
    gap = protection.find_listing_gap(state)
    if subject and not (rows or gap):
        raise NotFound(f"cannot assess the protection of {subject}: it has no volume in this Curve cluster")
    if rows or not gap:
        table = render.render_protection(rows, state.time)
        show(msgspec.to_builtins(rows), output, lambda out: out.print(table, crop=False))
    verdicts = {row.verdict for row in rows}
    if verdicts & {protection.UNPROTECTED, protection.AT_RISK}:
        raise typer.Exit(8 if protection.UNPROTECTED in verdicts else 9)
    if gap or protection.UNKNOWN in verdicts:
        # The worst verdict is listed first, and none here is worse than UNKNOWN.
        cause = gap or rows[0].reason
        raise Unavailable(f"cannot assess the protection of {subject or 'all PVCs'}: {cause}", todo="Run `doctor`")


def show_top(collect: Callable[[], ClusterState], view: str, seconds: float, output: Format) -> None:
    """Print the I/O rates for `curve top` once, or keep refreshing them as a table in a terminal.

    `view` selects the rows: PVCs, disks, nodes or mounts. Raises Unavailable if there are no metrics.
    """
    measurements = _measure_repeatedly(collect, seconds)
    if output is Format.TABLE and sys.stdout.isatty():
        with Live("measuring …", console=console(), auto_refresh=False) as live:
            for rates in measurements:
                live.update(render.render_top(rates, view), refresh=True)
    else:
        rates = next(measurements)
        show_result(render.select_loads(rates, view), lambda _: render.render_top(rates, view), output)


def _measure_repeatedly(collect: Callable[[], ClusterState], seconds: float) -> Iterator[Rates]:
    state = collect()
    if all(scrape.error for scrape in state.scrapes):
        reason = state.scrapes[0].error if state.scrapes else state.unknown["scrapes"]
        raise Unavailable(f"cannot read the metrics of any daemon: {reason}")
    while True:
        time.sleep(seconds)
        before = state
        state = collect()
        yield measure(before, state)


def save_bundle(path: Path, states: Sequence[ClusterState], files: Iterable[tuple[str, bytes]], output: Format) -> None:
    """Write a support bundle that only its owner can read, and print its name."""
    try:
        with open(path, "wb", opener=open_private) as file:
            bundle.write_bundle(file, states, files)
    except OSError as error:
        raise InvalidArgument(
            f"cannot write the support bundle: {error.strerror}", where=str(path), todo="Choose another file"
        ) from None
    show_fields({"file": str(path)}, [("support bundle", str(path))], output)
