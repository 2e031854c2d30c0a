"""Public names that resolve, and links of the manual that lead somewhere."""

from __future__ import annotations

import os
import re
from functools import cache
from pathlib import Path

import pytest

import runtime

ROOT = Path(__file__).parents[2]


def test_every_public_name_resolves_and_is_listed() -> None:
    assert len(set(runtime.__all__)) == len(runtime.__all__)
    assert [name for name in runtime.__all__ if getattr(runtime, name, None) is None] == []
    assert set(runtime.__all__) <= set(dir(runtime))


def test_a_name_that_is_not_public_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no_such_name"):
        runtime.no_such_name  # noqa: B018


# Markdown

_LINK = re.compile(r"(?<!!)\[[^\]]*\]\(([^)\s]+)\)")
_CODE = re.compile(r"```.*?```|`[^`\n]*`", re.S)


def find_pages() -> list[Path]:
    """Return the project's Markdown files, without entering the large folders that tools make."""
    pages = []
    for parent, folders, files in os.walk(ROOT):
        visible = [name for name in folders if not name.startswith(".")]
        folders[:] = [name for name in visible if name not in ("node_modules", "build")]
        pages += [Path(parent, name) for name in files if name.endswith(".md")]
    return sorted(pages)


PAGES = find_pages()


@cache
def anchors(page: Path) -> set[str]:
    """The headings of a page as links name them, and its explicit anchors."""
    headings = re.findall(r"^#+ +(.*)$", page.read_text(), re.M)
    slugs = {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return slugs | set(re.findall(r'<a id="(.+?)">', page.read_text()))


def links() -> list[tuple[Path, str]]:
    """Every link that leads somewhere in the project, with its page."""
    found = [
        (page, link) for page in PAGES for link in _LINK.findall(_CODE.sub("", page.read_text()))
    ]
    return [(page, link) for page, link in found if not re.match(r"[a-z]+:", link)]


def test_links_lead_to_files_and_headings_that_exist() -> None:
    broken = []
    assert ROOT / "README.md" in PAGES
    for page, link in links():
        path, _, anchor = link.partition("#")
        target = (page.parent / path) if path else page
        names_heading = anchor and target.suffix == ".md"
        if not target.is_file() or (names_heading and anchor not in anchors(target)):
            broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert broken == []
