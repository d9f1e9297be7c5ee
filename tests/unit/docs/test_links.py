"""Tests that every relative link, anchor and image in the repository's Markdown files has a target."""

from __future__ import annotations

import os
import re
from collections import Counter
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

from tests.unit.docs.pages import ROOT

GENERATED_FOLDERS = {"build", "bundle", "dist", "prepared", "runs"}


def markdown_files() -> list[Path]:
    """Return the repository's Markdown files, skipping hidden and generated folders and not following symlinks."""
    found: list[Path] = []
    for folder, folders, files in os.walk(ROOT):
        skipped = GENERATED_FOLDERS if Path(folder) == ROOT else set()
        folders[:] = [name for name in folders if not name.startswith(".") and name not in skipped]
        found += [Path(folder, name) for name in files if name.endswith(".md")]
    return sorted(found)


@cache
def parse(page: Path) -> list[Token]:
    return MarkdownIt("commonmark").enable("table").parse(page.read_text(encoding="utf-8"))


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings. Repeated headings get a numeric suffix."""
    tokens = parse(page)
    titles = [
        "".join(child.content for child in tokens[index + 1].children or ())
        for index, token in enumerate(tokens)
        if token.type == "heading_open"
    ]
    counts = Counter(re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles)
    return {f"{slug}-{repeat}" if repeat else slug for slug, count in counts.items() for repeat in range(count)}


def targets(page: Path) -> list[str]:
    """Return the targets of a page's links and images, including those written as HTML."""
    found: list[str] = []
    for block in parse(page):
        for token in (block, *(block.children or ())):
            found += [str(token.attrs[name]) for name in ("href", "src") if name in token.attrs]
            if token.type in ("html_block", "html_inline"):
                found += re.findall(r'\b(?:href|src)="([^"]*)"', token.content)
    return found


def broken_links(page: Path) -> list[str]:
    """Return the relative links of a page whose file or heading does not exist."""
    broken = []
    for target in targets(page):
        url = urlsplit(target)
        if url.scheme or url.netloc:
            continue
        path = (page.parent / unquote(url.path)).resolve() if url.path else page
        if not path.exists() or (url.fragment and path.suffix == ".md" and unquote(url.fragment) not in anchors(path)):
            broken.append(target)
    return broken


def test_markdown_files_are_found_in_all_folders() -> None:
    assert {ROOT / "README.md", ROOT / "docs/tutorial.md", ROOT / "docs/how-to/troubleshoot.md"} <= set(
        markdown_files()
    )


@pytest.mark.parametrize("page", markdown_files(), ids=lambda page: page.relative_to(ROOT).as_posix())
def test_relative_links_have_targets(page: Path) -> None:
    assert broken_links(page) == []


def test_missing_files_headings_and_images_are_reported(tmp_path: Path) -> None:
    (tmp_path / "other.md").write_text("# The `run.json` file\n\n## Twice\n\n## Twice\n\n```\n# Comment\n```\n")
    (tmp_path / "page.md").write_text(
        "# Top\n\n[a](other.md#the-runjson-file) [b](other.md#twice-1) [c](#top) [d](https://example.org/x.md)\n"
        '`[e](code.md)` [f](gone.md) [g](other.md#comment) [h](#bottom) ![i](gone.png) <img src="gone.svg">\n\n'
        "| Table |\n|---|\n| [j](cell.md) |\n"
    )
    expected = ["gone.md", "other.md#comment", "#bottom", "gone.png", "gone.svg", "cell.md"]
    assert broken_links(tmp_path / "page.md") == expected
