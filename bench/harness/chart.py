"""Draw the documentation's performance charts from bench/history.jsonl and bench/side_by_side.json (`make docs`)."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bench.harness import history

ROOT = Path(__file__).resolve().parents[2]
HISTORY = ROOT / "bench" / "history.jsonl"
CHART = ROOT / "docs" / "images" / "performance.svg"
FILE_RESULTS = ROOT / "bench" / "side_by_side.json"
FILE_CHART = CHART.with_name("file-systems.svg")
FILE_SYSTEMS = {"curve": "Curve", "cephfs": "CephFS", "gluster": "GlusterFS", "seaweedfs": "SeaweedFS"}

WORKLOADS = {
    "read_1m_qd4": "1 MiB sequential reads, depth 4",
    "write_1m_qd4": "1 MiB sequential writes, depth 4",
    "read_4k_qd32": "4 KiB random reads, depth 32",
    "write_4k_qd32": "4 KiB random writes, depth 32",
    "mix_4k_qd16": "4 KiB, 70% reads, depth 16",
    "read_4k_qd1": "4 KiB random reads, depth 1",
    "write_4k_qd1": "4 KiB random writes, depth 1",
}
"""The label of each fio job in the chart, in display order."""

# The layout, in pixels.
WIDTH = 760
BARS_LEFT = 280
BARS_TOP = 84
MAX_BAR_WIDTH = 420
ROW_HEIGHT = 28


def _frame(title: str, method: str, bottom: int) -> list[str]:
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{bottom + 12}" '
        'font-family="sans-serif" font-size="13" fill="#1f2328">',
        '<rect width="100%" height="100%" rx="6" fill="#fff"/>',
        f'<text x="16" y="26" font-size="15" font-weight="bold">{title}</text>',
        f'<text x="16" y="45" font-size="12" fill="#59636e">{method}</text>',
    ]


def render(run: Mapping[str, Any]) -> str:
    """Return an SVG bar chart of a run's throughput on a loop device, relative to the raw disk."""
    ratios = {label: run["ratios"][job]["fuse/raw"] for job, label in WORKLOADS.items()}
    scale = MAX_BAR_WIDTH / max(1.0, *ratios.values())
    bottom = BARS_TOP + ROW_HEIGHT * len(ratios)
    raw_disk = round(BARS_LEFT + scale)
    method = (
        f"One run on {run['machine']['cores']} cores and one disk. Loop device, "
        f"{'with' if run.get('tls') else 'without'} TLS. Curve reads from the page cache of its servers."
    )
    lines = [
        *_frame("Throughput of a volume with three replicas, relative to the raw disk", method, bottom),
        f'<path d="M{raw_disk} {BARS_TOP - 6}V{bottom}" stroke="#8c959f" stroke-dasharray="4"/>',
        f'<text x="{raw_disk}" y="{BARS_TOP - 12}" text-anchor="middle" fill="#59636e">raw disk</text>',
    ]
    for row, (label, ratio) in enumerate(ratios.items()):
        top = BARS_TOP + row * ROW_HEIGHT
        width = round(ratio * scale)
        lines += [
            f'<text x="{BARS_LEFT - 10}" y="{top + 14}" text-anchor="end">{label}</text>',
            f'<rect x="{BARS_LEFT}" y="{top}" width="{width}" height="19" fill="#2f6fb7"/>',
            f'<text x="{BARS_LEFT + width + 6}" y="{top + 14}">{ratio:.0%}</text>',
        ]
    return "\n".join([*lines, "</svg>", ""])


def render_latest() -> str:
    """Return the chart of the most recently recorded run."""
    return render(history.read(HISTORY)[-1])


def render_file_systems() -> str:
    """Return an SVG chart of the recorded rates of the shared file systems. Each row is scaled to its fastest one."""
    run = json.loads(FILE_RESULTS.read_text())
    # Only Curve runs the jobs on volumes.
    results = {title: found for title, found in run["results"].items() if len(FILE_SYSTEMS.keys() & found) > 1}
    systems = {key: name for key, name in FILE_SYSTEMS.items() if all(key in found for found in results.values())}
    bottom = BARS_TOP + ROW_HEIGHT * len(results)
    lines = _frame("Shared file systems with three copies of the data", run["method"], bottom)
    column = (WIDTH - BARS_LEFT) // len(systems)
    lefts = {key: BARS_LEFT + number * column for number, key in enumerate(systems)}
    lines += [f'<text x="{lefts[key]}" y="{BARS_TOP - 10}">{name}</text>' for key, name in systems.items()]
    for row, (label, found) in enumerate(results.items()):
        top = BARS_TOP + row * ROW_HEIGHT
        best = max(found[system]["rate"] for system in systems)
        lines.append(f'<text x="{BARS_LEFT - 10}" y="{top + 14}" text-anchor="end">{label}</text>')
        for system, left in lefts.items():
            rate, color = found[system]["rate"], "#8ab8ec" if system == "curve" else "#d0d7de"
            lines += [
                f'<rect x="{left}" y="{top}" width="{rate / best * (column - 12):.0f}" height="19" fill="{color}"/>',
                f'<text x="{left + 4}" y="{top + 14}">{rate:,.0f}</text>',
            ]
    return "\n".join([*lines, "</svg>", ""])


if __name__ == "__main__":
    CHART.write_text(render_latest())
    FILE_CHART.write_text(render_file_systems())
    print(CHART.relative_to(ROOT), FILE_CHART.relative_to(ROOT))
