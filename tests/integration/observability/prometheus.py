"""Run a real Prometheus that scrapes local daemons and evaluates the shipped alert rules."""

import json
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

from curve_storage.playground.layout import kind_of
from tests.integration.fs.cluster import until
from tests.support.alert_rules import RULES, seconds, sped_up
from tests.support.control_plane import program
from tests.support.ports import free_ports
from tests.support.waiting import WaitTimeout

INTERVAL_SECONDS = 2
"""The time between scrapes, and between evaluations of the rules."""
SPEED = 20
"""How many times faster than in production the rules run by default."""
CLUSTER = "playground"


class Prometheus:
    """A client of one Prometheus server."""

    def __init__(self, address: str) -> None:
        self._address = address

    def get(self, path: str, **parameters: object) -> Any:
        try:
            with urlopen(f"http://{self._address}/api/v1/{path}?{urlencode(parameters)}", timeout=60) as reply:
                return json.load(reply)["data"]
        except HTTPError as error:
            raise AssertionError(f"{parameters}: {error.read().decode()}") from error

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of each series that an expression has now."""
        return [series["metric"] for series in self.get("query", query=expression)["result"]]

    def wait_for(self, expression: str) -> list[dict[str, str]]:
        """Wait until an expression has series, and return their labels."""
        try:
            return until(lambda: self.query(expression) or time.sleep(0.5), 120)
        except WaitTimeout as error:
            raise WaitTimeout(f"{expression}: {error}; the alerts are {self.query('ALERTS')}") from None

    def replay(self, rule: Mapping[str, Any], start: float, end: float) -> bool:
        """Return whether a rule would have fired between two Unix times, given the samples that were recorded."""
        step = INTERVAL_SECONDS
        for series in self.get("query_range", query=rule["expr"], start=int(start), end=end, step=step)["result"]:
            since = previous = 0
            for now, _ in series["values"]:
                since = since if now - previous == step else now
                previous = now
                if now - since >= seconds(rule["for"]):
                    return True
        return False


@contextmanager
def running_prometheus(directory: Path, targets: Mapping[str, str], speed: float = SPEED) -> Iterator[Prometheus]:
    """Scrape the addresses in `targets`, which are keyed by process name. On exit, check that no rule has failed."""
    # The charts' PodMonitors add the same labels.
    groups = [
        {"targets": [at], "labels": {"curve_cluster": CLUSTER, "component": kind_of(name), "node": name, "pod": name}}
        for name, at in targets.items()
    ]
    config = {
        "global": {"scrape_interval": f"{INTERVAL_SECONDS}s", "evaluation_interval": f"{INTERVAL_SECONDS}s"},
        "rule_files": ["rules.json"],
        "scrape_configs": [{"job_name": "curve", "honor_labels": True, "static_configs": groups}],
    }
    rules = [sped_up(rule, speed) for rule in RULES.values()]
    (directory / "rules.json").write_text(json.dumps({"groups": [{"name": "curve", "rules": rules}]}))
    (directory / "config.json").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    log = directory / "prometheus.log"
    options = ["--config.file=config.json", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    with (
        log.open("w") as output,
        subprocess.Popen([program("prometheus"), *options], cwd=directory, stderr=output) as server,
    ):
        try:
            until(lambda: server.poll() is not None or "Server is ready" in log.read_text())
            assert server.poll() is None, log.read_text()
            prometheus = Prometheus(address)
            prometheus.wait_for(f"sum(max_over_time(up[5m])) == {len(targets)}")
            yield prometheus
            assert not [line for line in log.read_text().splitlines() if "failed" in line and "rule manager" in line]
        finally:
            server.kill()


def promtool(*arguments: object, text: str = "") -> None:
    """Run promtool with `text` as its input, and fail with its output unless it succeeds."""
    command = [program("promtool"), *map(str, arguments)]
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
