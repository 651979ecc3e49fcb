"""Sphinx configuration of the documentation site, which `make site` builds.

The pages are plain Markdown, so that they also read well in the repository. The site's navigation is derived from
README.md: each second-level heading becomes a section that contains the pages listed below it.
"""

import re
from pathlib import Path

from sphinx.application import Sphinx

project = "Curve"
root_doc = "README"
extensions = ["myst_parser", "sphinxcontrib.mermaid"]
nitpicky = True

myst_heading_anchors = 4
# The troubleshooting pages list messages and their fixes as definition lists.
myst_enable_extensions = ["deflist"]
myst_fence_as_directive = ["mermaid"]
# Keep "--flag" and straight quotes as they are written.
smartquotes = False

html_theme = "furo"
html_title = "Curve documentation"
html_show_copyright = False
html_copy_source = False

mermaid_height = "auto"
mermaid_fullscreen = False
mermaid_light_theme = "neutral"
mermaid_init_config = {
    "startOnLoad": False,
    "flowchart": {"nodeSpacing": 30, "rankSpacing": 40, "subGraphTitleMargin": {"top": 5, "bottom": 10}},
    "sequence": {"mirrorActors": False, "actorMargin": 20, "width": 120},
}


def add_navigation(app: Sphinx, docname: str, source: list[str]) -> None:
    """Append one hidden table of contents for each section of the index page."""
    if docname != root_doc:
        return
    for section in source[0].split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        pages = "\n".join(re.findall(r"^- \[.+?\]\(([\w/.-]+)\.md\)", section, re.M))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}\n```\n"


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Copy the start page to index.html, where web servers look for it."""
    if error is None and app.builder.format == "html":
        site = Path(app.outdir)
        (site / "index.html").write_bytes((site / f"{root_doc}.html").read_bytes())


def setup(app: Sphinx) -> None:
    """Register the hooks above. Sphinx calls this function."""
    app.connect("source-read", add_navigation)
    app.connect("build-finished", write_index)
