"""Render the pages of the documentation, so that runbooks open without access to the internet."""

import posixpath
import re
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token
from markupsafe import Markup

from curve_storage.errors import NotFound

_PACKAGE = Path(__file__).parent
_DIRECTORIES = (_PACKAGE / "docs", _PACKAGE.parents[2] / "docs")
"""Where `setup.py` puts the documentation in a wheel, and where it is in a checkout."""


@cache
def list_documents() -> dict[str, Path]:
    """Return the file of each page, by its path relative to the root of the documentation."""
    root = next((each for each in _DIRECTORIES if each.is_dir()), _DIRECTORIES[0])
    return {path.relative_to(root).as_posix(): path for path in root.rglob("*.md")}


@cache
def render_document(name: str) -> tuple[str, Markup]:
    """Return the title of a page and the HTML of the rest, or raise NotFound."""
    if name not in list_documents():
        raise NotFound("the documentation has no such page")
    text = re.sub(r"(?s)<!--.*?-->\n?", "", list_documents()[name].read_text("utf-8"))
    title, _, body = text.lstrip().partition("\n")
    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    # CommonMark has no definition lists. An indented block shows the same structure.
    tokens = markdown.parse(re.sub(r"(?m)^: ", "> ", body))
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            token.attrSet("id", re.sub(r"[^\w\- ]", "", tokens[index + 1].content.lower()).replace(" ", "-"))
        # The content security policy forbids the style attribute that aligns a table's column.
        token.attrs.pop("style", None)
        for child in token.children or ():
            _remove_dead_reference(child, name)
    return title.lstrip("# ").replace("`", ""), Markup(markdown.renderer.render(tokens, markdown.options, {}))


def _remove_dead_reference(token: Token, page: str) -> None:
    """Leave only the text of an image, or of a link to a file that is not installed."""
    if token.type == "image":
        token.type = "text"
    elif token.type == "link_open":
        file = str(token.attrs["href"]).partition("#")[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(page), file))
        if file and "://" not in file and target not in list_documents():
            del token.attrs["href"]
