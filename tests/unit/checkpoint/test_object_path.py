"""Tests for the cached size and the error types of `ObjectPath`."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from reknit._utils.errors import StoreUnreachable
from reknit.checkpoint.storage import ObjectPath


def test_range_covers_an_object_that_has_grown(tmp_path: Path) -> None:
    path = ObjectPath.at(f"file://{tmp_path}/object")
    for data in (b"a", b"abc"):
        path.write_bytes(data)
        assert path.read_range(0, 10) == data


@pytest.mark.parametrize("error", [OSError(errno.ENOSYS, "unsupported"), OSError("precondition")])
def test_failed_read_is_not_mistaken_for_a_conditional_write(error: OSError) -> None:
    path = ObjectPath("s3://b/o", Mock(cat_file=Mock(side_effect=error)), "b/o", timeout=0.0)
    with pytest.raises(StoreUnreachable):
        path.read_bytes()
