"""Runs the steps of a `StepGradients` without a ring."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch

from reknit.worker.device.copies import Downloads
from reknit.worker.device.staging import start_download
from reknit.worker.ring.gradients.buffers import MergeRules
from reknit.worker.ring.gradients.step_gradients import StepGradients, StepSummary
from reknit.worker.ring.tracked import Tracked


def gradients_of(
    model: torch.nn.Module, slots: int, rules: dict[str, Any] | None = None, **options: Any
) -> StepGradients:
    """Track a model with one sample per slot. New flat buffers are full of NaN."""
    tracked, merge_rules = Tracked(model=model), MergeRules()
    for name, how in (rules or {}).items():
        merge_rules.declare(tracked, name, how)
    defaults = {
        "micro_batch": 1,
        "block_size": 1,
        "gradient_dtype": "fp32",
        "allocate": lambda size: np.full(size, 255, np.uint8),
        "uses_host": lambda: True,
    }
    return StepGradients(
        tracked, Downloads(), slots=slots, merge_rules=merge_rules, **defaults | options
    )


def compute(
    gradients: StepGradients, slots: Iterable[int], script: Callable[[int], object]
) -> list[int]:
    """Run a script for some slots, and return the slots that are not finite."""
    for slot in slots:
        gradients.begin_slot()
        script(slot)
        gradients.end_slot()
        gradients.add(slot, scale=1.0, samples=1, weight=1.0, loss=lambda: 1.5)
    return gradients.finish()


def sum_and_apply(*members: StepGradients) -> list[StepSummary]:
    """Complete a step whose slots the members have computed, in their order."""
    works = [member.prepare_sum(0, []) for member in members]
    terms = [term for work in works for term in work.terms]
    for term in terms:
        if term.on_device is not None:
            start_download(term.buffer, term.on_device)
    for work in works:
        for dtype, start, end, _ in work.shape.sections:
            parts = [(term.slots, term.buffer[start:end]) for term in terms]
            work.total.buffer[start:end] = work.blocks.sum_bytes(dtype, parts)
    return [member.apply(terms[-1].slots.stop, None) for member in members]
