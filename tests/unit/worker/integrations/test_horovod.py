"""Parts of the Horovod API that need no process group."""

from __future__ import annotations

import pytest

import reknit.horovod as hvd
from reknit._utils.errors import UsageError


def test_init_fails_under_horovodrun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each process would train alone as rank 0."""
    monkeypatch.setenv("HOROVOD_SIZE", "2")
    with pytest.raises(UsageError, match="horovodrun"):
        hvd.init()
