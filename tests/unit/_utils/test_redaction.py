"""Tests that a stored text keeps no message of an exception."""

import pytest

from reknit._utils.redaction import redact


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ("rank 0 on b failed: urllib.error.HTTPError: hunter2", "rank 0 on b failed: HTTPError"),
        ("b-0 died: script raised ValueError: hunter2; a joined", "b-0 died: ValueError"),
        ("b-0 died: script raised hunter2 is the last line", "b-0 died"),
        ("b-0 died: exit code 1: hunter2", "b-0 died: exit code 1"),
        ("3 workers failed (last error: hunter2)", "3 workers failed"),
        ("all nodes were lost", "all nodes were lost"),
    ],
)
def test_only_own_words_and_the_type_remain(text: str, stored: str) -> None:
    assert redact(text) == redact(stored) == stored
