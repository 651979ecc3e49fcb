"""The template environment, which escapes every value, and the formats of numbers and times."""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache

import jinja2
from markupsafe import Markup

from curve_storage.diagnosis.catalog import threshold
from curve_storage.units import format_size


def format_count(value: float) -> str:
    return f"{value:.1f}".removesuffix(".0") if value < 10 else f"{value:,.0f}"


def format_duration(seconds: float) -> str:
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:,.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"


def format_latency(seconds: float) -> str:
    return f"{format_count(seconds)} s" if seconds >= 1 else f"{format_count(seconds * 1000)} ms"


def format_message(text: str) -> Markup:
    """Convert a message to escaped HTML, in which text between backticks is shown as code."""
    parts = text.split("`")
    return Markup().join(Markup("<code>{}</code>").format(part) if n % 2 else part for n, part in enumerate(parts))


def _or_dash(format_value: Callable[[float], str]) -> Callable[[float | None], str]:
    """Show a value that was not measured as a dash, so that it is not mistaken for zero."""
    return lambda value: "–" if value is None else format_value(value)


@cache
def load_templates() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("curve_storage.dashboard"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.globals.update(
        nearly_full=threshold("pool_nearly_full", "percent") / 100,
        slow_sync=threshold("disk_slow", "milliseconds") / 1000,
    )
    environment.filters.update(
        message=format_message,
        prose=lambda text: format_message(text[:1].upper() + text[1:]),
        number=_or_dash(format_count),
        size=_or_dash(format_size),
        throughput=_or_dash(lambda value: f"{format_size(value)}/s"),
        latency=_or_dash(format_latency),
        duration=_or_dash(format_duration),
        percent=_or_dash(lambda ratio: f"{ratio:.0%}"),
        utc=_or_dash(lambda time: datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%d %H:%M:%SZ")),
    )
    return environment
