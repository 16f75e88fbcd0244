from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

from reknit.worker.torchrun_script.collectives import process_group
from reknit.worker.torchrun_script.collectives.functions_run_per_process import CollectiveScope
from support.worker.four_ranks import Script, summed


@pytest.fixture
def script() -> Script:
    return Script()


@pytest.fixture
def scope(script: Script, monkeypatch: pytest.MonkeyPatch) -> Iterator[CollectiveScope]:
    scope = CollectiveScope()
    scope.join(script)
    plain = DataLoader.__iter__

    def read(loader: DataLoader[Any]) -> Any:
        for batch in plain(loader):
            scope.reads()
            yield batch

    monkeypatch.setattr(DataLoader, "__iter__", read)
    process_group.begin(scope)
    scope.function(summed)
    before = set(threading.enumerate())
    yield scope
    process_group.end()
    assert set(threading.enumerate()) <= before
    assert "data" not in vars(torch.Tensor)
