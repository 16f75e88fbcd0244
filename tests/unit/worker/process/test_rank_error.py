"""Tests the description of a script's exception."""

import pytest

from reknit.worker.process.failure import rank_error


@pytest.mark.parametrize(
    ("error", "summary"),
    [
        (SyntaxError("bad token", ("model.py", 1, 7, "def f(: pass")), "SyntaxError: bad token"),
        (ValueError("first: line\nsecond line"), "ValueError: first: line"),
        (ValueError(), "ValueError"),
    ],
)
def test_summary_includes_first_line_of_message(error: Exception, summary: str) -> None:
    assert rank_error(error).summary == summary
