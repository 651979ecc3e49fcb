"""A compact form of the metrics of one daemon.

The parser of `prometheus_client` is not used, because it creates a dictionary of labels for every line, which is too
slow and too large for the metrics of a thousand volumes every few seconds.
"""

import math
import re
import sys

from msgspec import Struct

from curve_storage.units import MiB

MAX_SCRAPE_BYTES = 64 * MiB
"""The limit for the metrics of one daemon, whose node may be compromised."""
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')
_ESCAPE = re.compile(r"\\(.)")
# The label `le` of a histogram's bucket, at the start of the labels or after a comma.
_BOUND = re.compile(r'(?<![^,])le="([^"]*)",?')


class Target(Struct, frozen=True, kw_only=True):
    """A daemon that serves metrics at `address`, which is host:port. `name` is unique, such as the name of its pod."""

    name: str
    component: str = ""
    node: str = ""
    address: str = ""


class Series(Struct, gc=False):
    """The values of all metrics that have the same labels. A histogram's bucket is named `NAME_bucket:BOUND`."""

    labels: dict[str, str]
    values: dict[str, float]


class Scrape(Struct, kw_only=True):
    """The metrics of a daemon at `time`, in seconds since 1970, or the reason why they could not be read.

    `kubelet_unreachable` means that the request did not get as far as the daemon, so the error says nothing about it.
    """

    target: Target
    time: float
    series: list[Series] = []
    error: str = ""
    kubelet_unreachable: bool = False


def parse(text: str) -> list[Series]:
    """Parse the finite values of Curve's own metrics in Prometheus's text format. Raise ValueError if it is invalid."""
    # The values by the text of their labels, which is then parsed only once for each series.
    groups: dict[str, dict[str, float]] = {}
    for line in text.split("\n"):
        if not line.startswith("curve_"):
            continue
        head, _, number = line.rpartition(" ")
        name, _, labels = head.removesuffix("}").partition("{")
        if name.endswith("_bucket") and (bound := _BOUND.search(labels)):
            name = f"{name}:{bound[1]}"
            labels = (labels[: bound.start()] + labels[bound.end() :]).removesuffix(",")
        if math.isfinite(value := float(number)):
            groups.setdefault(labels, {})[sys.intern(name)] = value
    return [Series(_parse_labels(labels), values) for labels, values in groups.items()]


def _parse_labels(text: str) -> dict[str, str]:
    return {sys.intern(name): sys.intern(_ESCAPE.sub(_unescape, value)) for name, value in _LABEL.findall(text)}


def _unescape(escape: re.Match[str]) -> str:
    return "\n" if escape[1] == "n" else escape[1]
