"""What is told of a slot that others compute too."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import torch

from reknit.worker.ring import events as ev
from reknit.worker.training.micro_batch_loop import Slots


def told(*, at_its_beginning: bool) -> list[ev.SlotAudited]:
    """Somebody dies while a slot is computed: from then on it is looked at."""
    noted: list[ev.SlotAudited] = []
    looks = iter([at_its_beginning, True])
    slots: Any = Slots.__new__(Slots)
    slots._shared = SimpleNamespace(
        worker="w",
        is_audited=lambda *_: next(looks),
        send=noted.append,
    )
    slots._batches = SimpleNamespace(
        samples=lambda *_: (1,), far=lambda *_: False, fetch=lambda *_: torch.ones(1), size=1, doubt=""
    )
    slots.end_apart = lambda *_: 5
    step: Any = SimpleNamespace(begin_slot=lambda *_: None)
    slots._hand_out(step, 8, 3)
    slots.end_audit(step, 8, 3)
    return noted


def test_a_micro_batch_that_was_not_digested_before_the_script_had_it_is_not_compared() -> None:
    assert told(at_its_beginning=False) == []
    (one,) = told(at_its_beginning=True)
    assert one.batch != 0
