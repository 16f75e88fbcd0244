"""Runs the ring mode recipes, which share the setup block at the top of their page."""

from __future__ import annotations

import contextlib
import io
from typing import Any

from support.documentation import code_blocks, program

PAGE = "docs/how-to/ring-recipes.md"


def examples() -> dict[str, str]:
    """Return the source of each example that trains, preceded by its page's setup code.

    Keys are ``page:line``.
    """
    return {
        str(block): program(block.page, "setup_model.py").code + block.code
        for block in code_blocks("python")
        if block.page == PAGE and not block.title and "reknit.join(" in block.code
    }


def run(_gate: Any, name: str, **_: Any) -> str:
    """Run the named example and return its standard output."""
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        exec(compile(examples()[name], name, "exec"), {"__name__": "__main__"})
    return out.getvalue()
