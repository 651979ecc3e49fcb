"""Print command results as tables, JSON or YAML, all from the same plain data."""

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any

import msgspec
import yaml
from google.protobuf.descriptor import EnumDescriptor
from google.protobuf.message import Message
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from curve_storage.cli.terminal import console, escape
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.units import format_size


class Format(StrEnum):
    """The values of the `--output` option."""

    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


@dataclass(frozen=True)
class Column:
    """A table column. `cell` returns its text or its lines for a row, and `right` aligns it to the right."""

    title: str
    cell: Callable[[dict[str, Any]], str | Text | list[str]]
    right: bool = False


def message_to_dict(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to a dict with all fields, enums as lower-case words and timestamps in ISO 8601."""
    result: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        name = field.name
        # An optional number that is not set is unknown, and must not be shown as zero.
        is_unknown = field.has_presence and field.message_type is None and not message.HasField(name)
        out = None if is_unknown else _value(field, value)
        # A field such as `created_ms` is a point in time and becomes `created`. `stall_ms` is a duration.
        if name.endswith("_ms") and name != "stall_ms":
            name = name.removesuffix("_ms")
            out = format_timestamp(int(value))
        result[name] = out
    return result


def _value(field: Any, value: Any) -> Any:
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        return dict(value)
    if field.is_repeated:
        return [_single(field, item) for item in value]
    return _single(field, value)


def _single(field: Any, value: Any) -> Any:
    if isinstance(value, mds_pb2.Holder):
        # Show only the fields that its kind has, or None if there is no holder.
        return msgspec.to_builtins(holder_messages.decode(value))
    if field.message_type is not None:
        return message_to_dict(value)
    if field.enum_type is not None:
        return enum_name(field.enum_type, value)
    return value.hex() if isinstance(value, bytes) else value


def enum_name(enum: EnumDescriptor, number: int) -> str:
    """Return the short lower-case name of an enum value, such as "normal" for DISK_STATE_NORMAL."""
    known = enum.values_by_number.get(number)
    if known is None:
        return str(number)
    # The values of the enum DiskState begin with "DISK_STATE_".
    prefix = "".join(f"_{c}" if c.isupper() else c.upper() for c in enum.name).lstrip("_") + "_"
    return str(known.name).removeprefix(prefix).lower()


def format_timestamp(milliseconds: int) -> str | None:
    """Format milliseconds since 1970 as an ISO 8601 time in UTC. Return None for 0, which means "never"."""
    if not milliseconds:
        return None
    return datetime.fromtimestamp(milliseconds / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def print_trimmed(out: Console, renderable: RenderableType) -> None:
    """Print a renderable without the spaces with which tables pad their lines to the full width."""
    for line in Segment.split_lines(out.render(renderable)):
        text = Text.assemble(*((segment.text, segment.style or "") for segment in line))
        text.rstrip()
        out.print(text, soft_wrap=True)


def show(data: Any, format: Format, render: Callable[[Console], None]) -> None:
    """Print `data` as JSON or YAML, or call `render` for the table format.

    JSON and YAML are ASCII with the escapes of these formats, so they are lossless and still safe for a terminal.
    """
    match format:
        case Format.JSON:
            print(json.dumps(data, indent=2))
        case Format.YAML:
            print(yaml.safe_dump(data, sort_keys=False), end="")
        case Format.TABLE:
            render(console())


def show_rows(rows: Sequence[dict[str, Any]], columns: Sequence[Column], format: Format, *, empty: str) -> None:
    """Print a list of rows. In the table format, print the message `empty` if there are none."""

    def render(out: Console) -> None:
        if rows:
            out.print(table(rows, columns))
        else:
            out.print(empty)

    show(list(rows), format, render)


class _Table(Table):
    """A table that is truncated only on a terminal, because a script needs whole IDs and states."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        return super().__rich_console__(console, options if sys.stdout.isatty() else options.update_width(sys.maxsize))


def _escape_cell(cell: str | Text | list[str]) -> RenderableType:
    return Group(*map(escape, cell)) if isinstance(cell, list) else escape(cell)


def table(rows: Sequence[dict[str, Any]], columns: Sequence[Column]) -> Table:
    result = _Table(box=None, pad_edge=False, header_style="bold", show_edge=False)
    for column in columns:
        result.add_column(column.title, justify="right" if column.right else "left", no_wrap=True)
    for row in rows:
        result.add_row(*(_escape_cell(column.cell(row)) for column in columns))
    return result


def show_fields(data: dict[str, Any], fields: Sequence[tuple[str, str]], format: Format) -> None:
    """Print one object. The table format has one line for each (label, text) in `fields` whose text is not empty."""

    def render(out: Console) -> None:
        width = max(len(label) for label, _ in fields)
        for label, text in fields:
            if text:
                out.print(Text.assemble((label.ljust(width), "bold"), "  "), end="")
                out.print(Text(text))

    show(data, format, render)


def size(value: int | None) -> str:
    if value is None:
        return "unknown"
    return format_size(value) if value else "0"


def percent(part: int | None, whole: int) -> str:
    return f"{100 * part / whole:.0f} %" if whole and part is not None else "-"


HEALTH_STYLE = {
    "healthy": "bold green",
    "online": "green",
    "normal": "green",
    "degraded": "bold yellow",
    "unstable": "yellow",
    "stalled": "bold yellow",
    "formatting": "yellow",
    "full": "bold yellow",
    "unavailable": "bold red",
    "offline": "red",
    "lost": "red",
    "error": "bold red",
    "fenced": "bold red",
    "failed": "bold red",
    "broken": "bold red",
}


def styled_state(text: str) -> Text:
    """Return a state such as "healthy" in the color that belongs to it."""
    return Text(text, style=HEALTH_STYLE.get(text, ""))
