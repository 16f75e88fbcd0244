"""A new process notices that it lacks a change that the callbacks have made to the hooks."""

from __future__ import annotations

import torch
from torch import nn

from reknit._compat.torch_internals import next_hook_id
from reknit.worker.state.attributes.hooks import ChangedHooks


def scale(*_: object) -> None: ...


class Process:
    """Its setup registers one hook."""

    def __init__(self, saved: dict[str, int]) -> None:
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.hooks = ChangedHooks({"model": self.model}, self.optimizer)
        with self.hooks.watching():
            self.handle = self.model.register_forward_hook(scale)
        self.hooks.start(saved)


def test_added_hook_is_missing_until_the_new_process_adds_it() -> None:
    first = Process({})
    with first.hooks.watching():
        first.optimizer.register_step_pre_hook(scale)
    second = Process(first.hooks.counts())
    assert "scale of the optimizer" in (second.hooks.compare() or "")
    assert second.hooks.counts() == first.hooks.counts()
    with second.hooks.watching():
        second.optimizer.register_step_pre_hook(scale)
    assert second.hooks.compare() is None


def test_removed_hook_is_a_difference() -> None:
    first = Process({})
    with first.hooks.watching():
        first.handle.remove()
    assert "scale of model" in (Process(first.hooks.counts()).hooks.compare() or "")


def test_hook_between_two_events_of_a_step_is_no_difference() -> None:
    first = Process({})
    with first.hooks.watching():
        handle = first.model.weight.register_hook(scale)
    with first.hooks.watching():
        handle.remove()
    assert Process(first.hooks.counts()).hooks.compare() is None


def test_only_a_remaining_hook_is_new() -> None:
    process = Process({})
    first_id = next_hook_id()
    with process.optimizer.register_step_post_hook(scale):
        assert process.hooks.has_hook_since(first_id)
    assert not process.hooks.has_hook_since(first_id)
