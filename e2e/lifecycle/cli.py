"""`python -m e2e.lifecycle`: what `make year` runs. Exit status 1: something was lost, an event did not end by itself, or a
stall was longer than its goal."""

from __future__ import annotations

import argparse
import sys
from contextlib import nullcontext

from curve_storage.errors import CurveError, FailedPrecondition
from e2e.lifecycle import cpu_priority, run
from e2e.lifecycle.installation import ROOM, Site
from e2e.lifecycle.scenarios import EVENTS, Event
from e2e.smoke.install import Installation
from e2e.testcluster.cluster import Box
from e2e.testcluster.host import cgroups
from e2e.testcluster.progress import Progress


def _event(name: str) -> Event:
    known = {event.name: event for event in EVENTS}
    if name not in known:
        raise argparse.ArgumentTypeError(f"no event is called {name}: there are {', '.join(known)}")
    return known[name]


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m e2e.lifecycle", description=__doc__)
    names = ", ".join(event.name for event in EVENTS)
    made.add_argument("events", nargs="*", type=_event, metavar="EVENT", help=f"only these, of: {names}")
    made.add_argument("--keep", action="store_true", help="leave the box up; it stays anyway when something fails")
    made.add_argument("--again", action="store_true", help="go on with the box that an earlier year has left")
    made.add_argument("--crowded", action="store_true", help="no precedence for storage on the machine's processors")
    return made


def main() -> None:
    given = parser().parse_args()
    chosen = list(given.events or EVENTS)
    if not given.again and chosen[0] is not EVENTS[0]:
        chosen.insert(0, EVENTS[0])  # all others need three nodes
    progress = Progress()
    box = Box(progress=progress)
    rows: list[run.Row] = []
    try:
        if box.running() and not given.again:
            raise FailedPrecondition("a box is up", where="year", todo="Run `make down` first: a year needs a new one.")
        if not box.running():
            box.up(room=ROOM, off=2)
        cgroups.favour()  # an administrator's kubectl and helm do not run on the nodes
        site = (Site.found if Installation(box, progress).has_operator() else Site.evaluation)(box, progress)
        site.open()
        try:
            with nullcontext() if given.crowded else cpu_priority.given():
                for event in chosen:
                    rows.append(run.live_through(site, event, progress))
            site.loads.read_all_again()
            site.check_stores()
        finally:
            print("", run.head(site.loads.kinds), *map(run.line, rows), sep="\n")
        print(run.summary(site))
        if not (given.keep or given.again):
            box.down()
    except (CurveError, AssertionError) as error:
        sys.exit(f"year: {error}\nThe box stays for a look; `make down` removes it.")
    sys.exit(any(row.missed for row in rows))
