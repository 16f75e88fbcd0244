"""What the system refuses is one sentence with the next thing to do."""

from __future__ import annotations

import errno
import os

import pytest

from reknit.launcher.os_errors import refused


@pytest.mark.parametrize(
    ("number", "todo"),
    [
        (errno.ENOSPC, "make room"),
        (errno.EMFILE, "ulimit -n"),
        (errno.EAGAIN, "ulimit -u"),
        (errno.EROFS, "REKNIT_HOME"),
    ],
)
def test_limits_are_named(number: int, todo: str) -> None:
    found = refused(OSError(number, os.strerror(number), "/x"))
    assert found is not None
    assert todo in found.hint
    assert f"/x: {os.strerror(number)}" in str(found)


def test_a_thread_that_cannot_be_started_is_a_limit_too() -> None:
    found = refused(RuntimeError("can't start new thread"))
    assert found is not None
    assert "ulimit -u" in found.hint


def test_other_errors_are_ours() -> None:
    assert refused(OSError(errno.ENOENT, "no such file")) is None
    assert refused(RuntimeError("a bug")) is None
