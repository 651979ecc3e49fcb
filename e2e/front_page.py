"""Regenerate the README's transcripts and the dashboard's pictures from the real product (`make front-page`).

The part `demo` runs the demo in a temporary playground. The part `incident` needs root and the cluster of
`make up COMPILED=1 DISK_GIB=6`. It deletes the pods and PVCs of the default namespace, starts two applications, and
powers off a node. Every page of the dashboard is saved in build/screenshots/kubernetes, before and after that.
"""

import argparse
import asyncio
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator
from contextlib import contextmanager

from testkit.browser import page_addresses, signed_in
from testkit.docs.documents import ROOT
from testkit.installation import ledger
from testkit.installation.install import FILES_CLASS, Installation
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import DEFAULT, Workload, claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.progress import Progress

README = ROOT / "README.md"
IMAGES = ROOT / "docs" / "images"
SCREENSHOTS = ROOT / "build" / "screenshots" / "kubernetes"
PARTS = ("demo", "incident")
DEMO_STEPS = ("Created the volume", "Wrote 8", "Killed", "Wrote more", "Verified all", "Restarted")
"""The beginnings of the steps that the README shows."""
UPLOADER = "while true; do for n in $(seq 200); do head -c 300000 /dev/urandom > /data/$n; sync; sleep 1; done; done"
CHART_SECONDS = 90
TIMEOUT = 600.0
COLUMNS = 100
_INDENT = " " * len("  evidence  ")


def with_transcript(page: str, name: str, transcript: str) -> str:
    """Return a page in which the code block after `<!-- transcript: NAME -->` has new text.

    Raises ValueError unless the page has exactly one such block.
    """
    pattern = re.compile(rf"(<!-- transcript: {name} -->\n```\w+\n).*?^```$", re.DOTALL | re.MULTILINE)
    changed, count = pattern.subn(lambda found: f"{found[1]}{transcript.strip()}\n```", page)
    if count != 1:
        raise ValueError(f"the page has {count} transcripts named {name}")
    return changed


def wrap_rows(finding: str) -> str:
    """Wrap the rows of a finding, as a terminal of `COLUMNS` characters would show them."""
    rows = finding.replace(f"\n{_INDENT}", " ").splitlines()
    return "\n".join(textwrap.fill(row, COLUMNS, subsequent_indent=_INDENT, break_on_hyphens=False) for row in rows)


def record_demo() -> None:
    """Write the demo's steps into its tutorial, and the main ones into the README."""
    playground = [sys.executable, "-m", "curve_storage.cli.main", "playground"]
    with tempfile.TemporaryDirectory() as directory:
        option = f"--dir={directory}/demo"
        try:
            output = subprocess.run([*playground, "demo", option], check=True, stdout=subprocess.PIPE, text=True).stdout
        finally:
            subprocess.run([*playground, "down", "--delete", option], check=True)
    steps = [line for line in output.splitlines() if line.startswith("✓")]
    main_steps = [line for line in steps if line.partition(" s  ")[2].startswith(DEMO_STEPS)]
    for page, lines in ((ROOT / "docs" / "tutorials" / "demo.md", steps), (README, main_steps)):
        page.write_text(with_transcript(page.read_text(), "demo", "\n".join(lines)))


async def save_pages(link: str, state: str) -> None:
    async with signed_in(link) as page:
        for name, address in page_addresses(f"{DEFAULT}/data-{ledger.NAME}-0").items():
            await page.goto(address)
            await page.screenshot(path=SCREENSHOTS / f"{name}-{state}.png", full_page=True)


@contextmanager
def dashboard_on_last_node(cluster: KubeCluster) -> Iterator[str]:
    """Provide the sign-in link of a dashboard on the node through which the cluster is reached."""
    installation = Installation(cluster, Progress())
    installation.load_values()
    spec = installation.values["cluster"]["spec"]
    previous = spec.get("dashboard", {"enabled": False})
    there = {"nodeSelector": {"kubernetes.io/hostname": cluster.nodes()[-1].name}}
    spec["dashboard"] = {"enabled": True, "placement": there}
    try:
        installation.release()
        yield installation.open_dashboard()
    finally:
        spec["dashboard"] = previous
        installation.release()


def record_incident(cluster: KubeCluster, link: str) -> None:
    """Save the dashboard of a healthy cluster, and then what it and `doctor` say about a node without power."""
    plugin = Plugin(cluster.paths.bin / "kubectl", cluster.kubeconfig)
    database = ledger.Ledger(cluster)
    node, other, *_ = cluster.nodes()
    cluster.apply(claim("uploads", "2Gi", mode="ReadWriteMany", storage_class=FILES_CLASS))
    cluster.apply(pod("uploader", "uploads", UPLOADER, node=other.name, restart="Always"))
    database.start(node.name)
    time.sleep(CHART_SECONDS)
    asyncio.run(save_pages(link, "healthy"))
    shutil.copy(SCREENSHOTS / "overview-healthy.png", IMAGES / "dashboard.png")
    node.stop()
    try:
        cluster.wait("the database moves", lambda: database.commits()[-1].node != node.name, TIMEOUT, every=2)
        cluster.wait("doctor names the node", lambda: plugin.findings()[0]["code"] == "node_down", TIMEOUT, every=5)
        diagnosis = plugin.diagnosis()
        asyncio.run(save_pages(link, "broken"))
    finally:
        node.start()
    (SCREENSHOTS / "doctor.txt").write_text(diagnosis)
    first_finding = wrap_rows(diagnosis.split("\n\n")[0])
    README.write_text(with_transcript(README.read_text(), "doctor", f"$ kubectl curve doctor\n{first_finding}"))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m e2e.front_page", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", choices=PARTS, help="run one part")
    only = parser.parse_args().only
    if only != "incident":
        record_demo()
    if only != "demo":
        cluster = KubeCluster()
        if not cluster.running():
            sys.exit("front-page: the test cluster is not running; start it with `make up COMPILED=1 DISK_GIB=6`")
        Workload(cluster).remove_all()
        with dashboard_on_last_node(cluster) as link:
            try:
                record_incident(cluster, link)
            finally:
                Workload(cluster).remove_all()


if __name__ == "__main__":
    main()
