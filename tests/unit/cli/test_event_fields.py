"""Tests the one-line format of `reknit events`."""

import pytest

from reknit.cli.events import _format_fields
from reknit.events import WorkerExited


@pytest.mark.parametrize("code", [0, -1, 1])
def test_every_exit_code_is_shown(code: int) -> None:
    event = WorkerExited(worker="n-0", incarnation=1, node="n", pid=2, code=code)
    assert f"code={code}" in _format_fields(event).split()
