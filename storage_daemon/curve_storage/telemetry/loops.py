"""Report the background loops of `aio.repeat` to the health endpoint and to Prometheus."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from curve_storage.aio.repeat import LoopReport, failure_counts, loop_reports
from curve_storage.telemetry import metrics, scraped

_HUNG = scraped.gauge(
    "curve_background_loops_hung",
    "Background loops whose current round has made no progress for too long, by default for 10 minutes",
    ("loop",),
)
_FAILURES = scraped.counter(
    "curve_background_loop_failures_total",
    "Rounds of a background loop that ended with an error. The cause is `expected` for an outage or a refused request,"
    " and `unexpected` for a bug",
    ("loop", "cause"),
)


class Liveness(NamedTuple):
    """The answer to a liveness probe."""

    is_alive: bool
    text: str


def check_liveness(problem: str | None = None) -> Liveness:
    """Combine a daemon's own `problem`, if it has one, with the state of its background loops.

    The text names every hung loop. The probe fails only if a restart helps: restarting a daemon whose disk hangs, for
    example, would only add an outage to the fault.
    """
    hung = [report for report in loop_reports() if report.is_hung]
    if problem is None and any(report.restart_helps for report in hung):
        problem = "a background loop hangs"
    lines = ["ok" if problem is None else problem, *map(_describe_hang, hung)]
    return Liveness(is_alive=problem is None, text="\n".join(lines) + "\n")


def _describe_hang(report: LoopReport) -> str:
    subject = f" of {scraped.printable(report.subject)}" if report.subject else ""
    return f'hung: the loop "{report.name}"{subject} has made no progress for {report.stalled_seconds:.0f} s'


class LoopCollector(scraped.ScrapeCollector):
    """The metrics of the background loops on the running event loop."""

    def samples(self) -> Iterable[scraped.Sample]:
        hung = Counter(report.name for report in loop_reports() if report.is_hung)
        failures = failure_counts()
        # The volume host also reports the hung loops of its data processes, for which it has no failure counts.
        for name in sorted(failures.keys() | hung.keys()):
            yield _HUNG.sample(hung[name], name)
        for name, counts in failures.items():
            yield _FAILURES.sample(counts.expected, name, "expected")
            yield _FAILURES.sample(counts.unexpected, name, "unexpected")


metrics.registry().register(LoopCollector())
