"""Tests for the settings of a ring worker that runs without the launcher."""

from __future__ import annotations

import pytest

from reknit._utils.errors import UsageError
from reknit.worker.ring.script.session import RingSession


def test_standalone_worker_reads_only_its_two_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    assert RingSession(None).context.verify_weights
    monkeypatch.setenv("REKNIT_VERIFY_WEIGHTS", " Off ")
    monkeypatch.setenv("REKNIT_TRANSPORT", "nccl")
    monkeypatch.setenv("REKNIT_SLOTS", "many")
    context = RingSession(None).context
    assert (context.verify_weights, context.transport, context.slots) == (False, "nccl", 0)


@pytest.mark.parametrize("variable", ["REKNIT_VERIFY_WEIGHTS", "REKNIT_TRANSPORT"])
def test_standalone_worker_rejects_an_invalid_value(
    monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, "maybe")
    with pytest.raises(UsageError, match=f"from environment {variable}"):
        RingSession(None)
