"""Tests of anonymous files in memory."""

import errno
import os
from pathlib import Path

import pytest

from reknit._utils import memfd


def test_file_is_named_and_is_not_inherited() -> None:
    with os.fdopen(memfd.create("example"), "r+b") as file:
        assert str(Path(f"/proc/self/fd/{file.fileno()}").readlink()).startswith("/memfd:example")
        assert not os.get_inheritable(file.fileno())
        with pytest.raises(PermissionError):
            memfd.add_seals(file.fileno(), memfd.SEAL_GROW)


def test_kernel_enforces_seals() -> None:
    with os.fdopen(memfd.create("example", sealable=True), "r+b", buffering=0) as file:
        file.write(b"data")
        memfd.add_seals(file.fileno(), memfd.SEAL_SHRINK | memfd.SEAL_GROW)
        for size in (3, 5):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_failure_raises_os_error() -> None:
    with pytest.raises(OSError, match="memfd_create") as raised:
        memfd.create("x" * 1000)
    assert raised.value.errno == errno.EINVAL
