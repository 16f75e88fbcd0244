"""The step loop calls its hooks in the documented order, and compares only the slots that it has
digested.
"""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import torch

import reknit
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import Begin
from reknit.worker.ring.training.hooks import StepHook

POINTS = [name for name in vars(StepHook) if not name.startswith("_")]


def test_hooks_are_called_in_the_order_of_their_definition(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    hook, model = StepHook(), torch.nn.Linear(1, 1)
    for name in POINTS:
        monkeypatch.setattr(hook, name, lambda *_, name=name: calls.append(name))
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        steps = ring.steps(torch.ones(1, 1), micro_batch=1, slots=1)
        loop: Any = ring._session.loop
        loop.hooks.append(hook)
        for step in steps:
            for x in step:
                step.backward(model(x).mean())
    assert list(dict.fromkeys(calls)) == POINTS


@pytest.mark.parametrize("selected_at_start", [False, True])
def test_slot_is_compared_only_when_its_batch_was_digested_before_the_script_had_it(
    selected_at_start: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A slot can be selected for comparison while it is computed, because a peer has died."""
    sent: list[Any] = []
    state = reknit.State(model=torch.nn.Linear(1, 1))
    with reknit.join(state) as ring, monkeypatch.context() as patch:
        step = next(ring.steps(torch.ones(1, 1), micro_batch=1, slots=1))
        loop: Any = ring._session.loop
        send = loop.driver.handle_event
        patch.setattr(
            loop.driver,
            "handle_event",
            lambda e: sent.append(e) if isinstance(e, ev.SlotAudited) else send(e),
        )
        patch.setattr(loop.driver, "is_audited", lambda *_: selected_at_start)
        for _ in loop.slots.compute_redundantly(step, 0, 0):
            patch.setattr(loop.driver, "is_audited", lambda *_: True)
            step.skip()
    assert [event.batch != 0 for event in sent] == [True] * selected_at_start


def test_failure_names_the_new_step_after_a_state_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    state = reknit.State(model=torch.nn.Linear(1, 1))
    with reknit.join(state) as ring, monkeypatch.context() as patch:
        step = next(ring.steps(torch.ones(8, 1), micro_batch=1, slots=1))
        loop: Any = ring._session.loop
        patch.setattr(loop.driver, "handle_event", Mock())
        patch.setattr(
            loop._tasks, "next_for_script", Mock(side_effect=[Begin(5), ValueError("boom")])
        )
        with pytest.raises(ValueError, match="boom") as raised:
            list(step)
        assert loop.describe_failure(raised.value).step == 5
