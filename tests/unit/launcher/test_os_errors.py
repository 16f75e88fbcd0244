"""Tests that operating system resource errors are explained with a hint."""

from __future__ import annotations

import errno
import os

import pytest

from reknit.launcher.os_errors import explain_os_error


@pytest.mark.parametrize(
    ("number", "hint"),
    [
        (errno.ENOSPC, "free space"),
        (errno.EMFILE, "ulimit -n"),
        (errno.EAGAIN, "ulimit -u"),
        (errno.EROFS, "REKNIT_HOME"),
    ],
)
def test_resource_errors_have_hint(number: int, hint: str) -> None:
    found = explain_os_error(OSError(number, os.strerror(number), "/x"))
    assert found is not None
    assert hint in found.hint
    assert f"/x: {os.strerror(number)}" in str(found)


def test_thread_start_failure_suggests_ulimit() -> None:
    found = explain_os_error(RuntimeError("can't start new thread"))
    assert found is not None
    assert "ulimit -u" in found.hint


def test_other_errors_are_not_explained() -> None:
    assert explain_os_error(OSError(errno.ENOENT, "no such file")) is None
    assert explain_os_error(RuntimeError("a bug")) is None
