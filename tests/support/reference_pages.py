"""Reads the reference pages."""

from __future__ import annotations

import re

from support.documentation import ROOT


def documented_metrics() -> set[str]:
    """Return the names of the metrics on the reference page."""
    page = (ROOT / "docs/reference/metrics.md").read_text()
    return set(re.findall(r"^- `(\w+)", page, re.MULTILINE))
