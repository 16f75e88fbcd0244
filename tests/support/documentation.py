"""Extracts the fenced code blocks from README.md and the pages in docs/."""

from __future__ import annotations

import dataclasses
import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]

_FENCE = re.compile(r"^( *)```(\w*)([^\n]*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)


@dataclasses.dataclass(frozen=True)
class CodeBlock:
    """A fenced code block of a Markdown page."""

    page: str  # Path of the page, relative to the repository root.
    line: int  # Line number of the opening fence.
    # File name from `title="..."`, or empty. A titled Python block is a complete program.
    title: str
    code: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def code_blocks(*languages: str) -> list[CodeBlock]:
    """Return all code blocks of the documentation that are in one of the given languages."""
    blocks = []
    for page in PAGES:
        text = page.read_text()
        for match in _FENCE.finditer(text):
            _, language, attributes, code = match.groups()
            if language in languages:
                title = re.search(r'title="([^"]+)"', attributes)
                line = text.count("\n", 0, match.start()) + 1
                path = str(page.relative_to(ROOT))
                blocks.append(
                    CodeBlock(path, line, title[1] if title else "", textwrap.dedent(code))
                )
    return blocks


def recipe(page: str, heading: str) -> str:
    """Return the first Python block below a heading of a page."""
    line = (ROOT / page).read_text().splitlines().index(f"## {heading}")
    return next(
        block.code for block in code_blocks("python") if block.page == page and block.line > line
    )


def program(page: str, title: str) -> CodeBlock:
    """Return the Python block that has the given title on the given page."""
    [block] = [
        block for block in code_blocks("python") if (block.page, block.title) == (page, title)
    ]
    return block


def documented_metrics() -> set[str]:
    """Return the names of the metrics on the reference page."""
    page = (ROOT / "docs/reference/metrics.md").read_text()
    return set(re.findall(r"^- `(\w+)", page, re.MULTILINE))
