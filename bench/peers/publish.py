"""Generate the documentation's tables and charts of speeds from `bench/results.json` (`make docs`)."""

import re
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path
from statistics import median

from bench.harness.provenance import ROOT
from bench.peers import results, upstream
from bench.peers.results import CEPH_DIRECT, CEPH_LOOP, Part, Results
from curve_storage.units import GiB

PAGE = ROOT / "docs" / "concepts" / "performance-and-scale.md"
_IMAGES = ROOT / "docs" / "images"
_SECTION = re.compile(r"(<!-- Begin generated (\w+):[^>]*-->\n).*?(<!-- End generated -->)", re.DOTALL)
_CHART_TITLES = {
    Part.VOLUMES: "Block volumes with three replicas",
    Part.DATABASES: "Database commits with three replicas",
    Part.FILES: "Shared file systems with three replicas",
}
_OTHER_TITLES = {CEPH_DIRECT, CEPH_LOOP, *(workload.title for workload in upstream.WORKLOADS)}
_MISSING = "not measured"

# The layout of a chart, in pixels.
_WIDTH = 760
_BARS_LEFT = 290
_BARS_TOP = 84
_ROW_HEIGHT = 28


def _system_name(part: Part, system: str) -> str:
    ceph = "CephFS" if part is Part.FILES else "Ceph RBD"
    return {"curve": "Curve", "ceph": ceph, "gluster": "GlusterFS", "local": "Local disk"}[system]


def _titles(run: Results, part: Part) -> list[str]:
    """Return the titles of the steps that all systems of a part run, in their order."""
    titles = (title for rates in run.rates.get(part, {}).values() for title in rates)
    return [title for title in dict.fromkeys(titles) if title not in _OTHER_TITLES]


def _rounds(run: Results, part: Part, system: str, title: str) -> list[float]:
    return run.rates.get(part, {}).get(system, {}).get(title, [])


def _format_rate(rate: float) -> str:
    """Format a rate with at most three significant digits."""
    return f"{float(f'{rate:.3g}'):,.0f}"


def _format_rounds(rounds: Sequence[float]) -> str:
    if not rounds:
        return _MISSING
    middle = median(rounds)
    if len(rounds) == 1:
        return _format_rate(middle)
    deviation = max(abs(rate - middle) for rate in rounds) / middle
    return f"{_format_rate(middle)} ±{deviation:.0%}"


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (header, *rows)]
    lines.insert(1, "|---|" + "--:|" * (len(header) - 1))
    return "\n".join(lines)


def _describe_machine(run: Results) -> str:
    machine = run.machine
    kind = "virtual machine" if machine.is_virtual else "machine"
    cpu = machine.cpu.replace("(R)", "")
    return f"1 {kind} with 1 disk, {machine.cores} cores ({cpu}) and {machine.memory_bytes / GiB:.0f} GiB"


def _find_caveats(run: Results) -> list[str]:
    """Return the ways in which a run falls short of the default one."""
    caveats = []
    if run.settings.scale != 1:
        caveats.append(f"trial at scale {run.settings.scale:g}")
    if not run.is_compiled:
        caveats.append("not compiled")
    if run.is_modified:
        caveats.append("uncommitted changes")
    if run.find_incomplete():
        caveats.append("incomplete")
    return caveats


def _run_section(run: Results) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in run.versions.items())
    lines = [
        f"- **Run:** commit `{run.commit[:9]}`, on {run.date}. Rounds for each job: {run.settings.rounds}.",
        f"- **Hardware:** {_describe_machine(run)}, for all servers and the load together.",
        f"- **Software:** Linux {run.machine.kernel}, {versions}.",
    ]
    if caveats := _find_caveats(run):
        lines.append(f"- **Do not quote this run:** {', '.join(caveats)}.")
    return "\n".join(lines)


def _part_section(run: Results, part: Part) -> str:
    systems = results.SYSTEMS[part]
    rows = [
        [title, *(_format_rounds(_rounds(run, part, system, title)) for system in systems)]
        for title in _titles(run, part)
    ]
    table = _table(["Workload", *(_system_name(part, system) for system in systems)], rows)
    paragraphs = [f"![{_CHART_TITLES[part]}](../images/{_chart_file(part).name})", table]
    direct = _rounds(run, part, "ceph", CEPH_DIRECT)
    looped = _rounds(run, part, "ceph", CEPH_LOOP)
    if direct and looped:
        share = median(looped) / median(direct)
        paragraphs.append(f"For synced 4 KiB writes, Ceph's loop device reached {share:.0%} of the rate of librbd.")
    return "\n\n".join(paragraphs)


def _upstream_section(run: Results) -> str:
    rows = [["Hardware", *upstream.HARDWARE.values(), _describe_machine(run)]]
    for workload in upstream.WORKLOADS:
        theirs = [f"{workload.rates[each]:,.0f}" if each in workload.rates else "" for each in upstream.HARDWARE]
        rows.append([workload.title, *theirs, _format_rounds(_rounds(run, Part.VOLUMES, "curve", workload.title))])
    return _table(["", *(f"Upstream {release}" for release in upstream.HARDWARE), "This project"], rows)


def render_sections(run: Results) -> dict[str, str]:
    """Return the Markdown of each generated section of the page, by its name."""
    parts = {part.value: _part_section(run, part) for part in Part}
    return {"run": _run_section(run), **parts, "upstream": _upstream_section(run)}


def _chart_file(part: Part) -> Path:
    return _IMAGES / f"speed-{part}.svg"


def render_chart(run: Results, part: Part) -> str:
    """Return an SVG bar chart of the replicated systems' median rates. Each row is scaled to its fastest system."""
    titles = _titles(run, part)
    systems = [system for system in results.SYSTEMS[part] if system != "local"]
    column = (_WIDTH - _BARS_LEFT) // len(systems)
    lefts = {system: _BARS_LEFT + number * column for number, system in enumerate(systems)}
    source = ", ".join([f"Commit {run.commit[:9]}", run.date, *_find_caveats(run)])
    method = f"Longer is faster. One machine with {run.machine.cores} cores. Only Curve uses TLS. {source}."
    height = _BARS_TOP + _ROW_HEIGHT * len(titles) + 12
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
        'font-family="sans-serif" font-size="13" fill="#1f2328">',
        '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
        f'<text x="16" y="26" font-size="15" font-weight="bold">{_CHART_TITLES[part]}</text>',
        f'<text x="16" y="45" font-size="12" fill="#59636e">{method}</text>',
    ]
    for system, left in lefts.items():
        lines.append(f'<text x="{left}" y="{_BARS_TOP - 10}" font-weight="bold">{_system_name(part, system)}</text>')
    for row, title in enumerate(titles):
        top = _BARS_TOP + row * _ROW_HEIGHT
        rates = {system: median(rounds) for system in systems if (rounds := _rounds(run, part, system, title))}
        lines.append(f'<text x="{_BARS_LEFT - 10}" y="{top + 14}" text-anchor="end">{escape(title)}</text>')
        for system, left in lefts.items():
            label = _MISSING
            if system in rates:
                label = _format_rate(rates[system])
                width = rates[system] / max(rates.values()) * (column - 12)
                color = "#8ab8ec" if system == "curve" else "#d0d7de"
                lines.append(f'<rect x="{left}" y="{top}" width="{width:.0f}" height="19" fill="{color}"/>')
            lines.append(f'<text x="{left + 4}" y="{top + 14}">{label}</text>')
    return "\n".join([*lines, "</svg>", ""])


def render_files(run: Results) -> dict[Path, str]:
    """Return the content of the page and of each chart."""
    sections = render_sections(run)
    page = _SECTION.sub(lambda found: f"{found[1]}\n{sections[found[2]]}\n\n{found[3]}", PAGE.read_text())
    return {PAGE: page} | {_chart_file(part): render_chart(run, part) for part in Part}


def main() -> None:
    for file, content in render_files(results.read(results.PUBLISHED)).items():
        file.write_text(content)
        print(file.relative_to(ROOT))


if __name__ == "__main__":
    main()
