"""Reads the reference pages that the documentation build generates from the code."""

from __future__ import annotations

import runpy

from support.documentation import ROOT


def documented_metrics() -> set[str]:
    """Return the names of the metrics on the generated reference page."""
    hook = runpy.run_path(str(ROOT / "docs/hooks/reference.py"))
    return {entry.split("`")[1] for entry in hook["all_metrics"]()}
