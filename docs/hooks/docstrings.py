"""A Griffe extension that converts the reStructuredText markup in docstrings to Markdown."""

from __future__ import annotations

import re
import textwrap
from typing import Any

import griffe

_ROLE = re.compile(r":(?:attr|class|exc|func|meth|mod):`~?([^`]+)`")
_LITERAL_BLOCK = re.compile(r"::\n\n((?: {4}.*(?:\n+|\Z))+)")


class SphinxMarkup(griffe.Extension):
    """Converts Sphinx roles to inline code, and literal blocks to highlighted Python code."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Convert the docstring of an object that Griffe has just loaded."""
        if obj.docstring is not None:
            obj.docstring.value = _LITERAL_BLOCK.sub(
                _fence, _ROLE.sub(r"`\1`", obj.docstring.value)
            )


def _fence(block: re.Match[str]) -> str:
    return f":\n\n```python\n{textwrap.dedent(block[1]).strip()}\n```\n\n"
