"""Tests for the URLs, the cached size and the error types of `ObjectPath`."""

from __future__ import annotations

import errno
import random
from pathlib import Path
from unittest.mock import Mock

import fsspec
import pytest

from reknit._utils.errors import StoreUnreachable, UsageError
from reknit.checkpoint.storage import ObjectPath, check_url, storage_path


def test_range_covers_an_object_that_has_grown(tmp_path: Path) -> None:
    path = ObjectPath("s3://b/o", lambda: fsspec.filesystem("file"), f"{tmp_path}/o", timeout=0.0)
    for data in (b"a", b"abc"):
        path.write_bytes(data)
        assert path.read_range(0, 10) == data


@pytest.mark.parametrize("error", [OSError(errno.ENOSYS, "unsupported"), OSError("precondition")])
def test_failed_read_is_not_mistaken_for_a_conditional_write(error: OSError) -> None:
    files = Mock(cat_file=Mock(side_effect=error))
    path = ObjectPath("s3://b/o", lambda: files, "b/o", timeout=0.0)
    with pytest.raises(StoreUnreachable):
        path.read_bytes()


def test_retry_leaves_the_global_generator_unchanged() -> None:
    files = Mock(cat_file=Mock(side_effect=[ConnectionResetError(), b"data"]))
    state = random.getstate()
    assert ObjectPath("s3://b/o", lambda: files, "b/o", timeout=600.0).read_bytes() == b"data"
    assert random.getstate() == state


@pytest.mark.parametrize(
    "url",
    [
        "reference://::file://refs.json",
        "reference::s3://bucket/refs.json",
        "s3://bucket::reference://::s3://bucket/refs.json",
        "s3://bucket::reference::refs.json",
        "http://host/path",
        "file:///path",
        "://path",
    ],
)
def test_unsupported_url_is_rejected(url: str) -> None:
    with pytest.raises(UsageError, match="unsupported checkpoint URL"):
        storage_path(url)


def test_trusted_url_permits_only_its_own_file_system() -> None:
    trusted = ["simplecache::hdfs://host/version_1"]
    for url in "simplecache::hdfs://host/version_0", "/local/a:b", "s3://b/o", "gs://b/o":
        check_url(url, trusted)
    for url in "reference::refs.json", "simplecache::hdfs://host::reference://", "ssh://host/o":
        with pytest.raises(UsageError):
            check_url(url, trusted)
