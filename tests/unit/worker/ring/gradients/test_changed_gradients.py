"""Tests that the ring never sums stale gradients when the script changes them after they were
copied.
"""

from __future__ import annotations

import pytest
import torch
from torch import nn

from reknit.network.links.link import LinkBroken
from reknit.network.reduction.block_sum import SlotSum
from support.worker.hooked_model import (
    WARMUP_SLOTS,
    WIDTH,
    OverlapHarness,
    expected,
    plain,
    tower,
    twice,
)


@pytest.fixture(autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def clipped(model: nn.Module, step: int) -> None:
    plain(model, step)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)


def scaled_through_data(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[2].weight.grad.data.mul_(0.5)  # This does not increment the version counter.


def one_bit(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[0].weight.grad.data.view(torch.int32)[3, 3] ^= 1


def dropped(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[5].bias.grad = None


def replaced(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[1].weight.grad = torch.zeros_like(model[1].weight)


def unscaled(model: nn.Module, step: int) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scaler.scale(model(torch.randn(4, WIDTH)).square().mean()).backward()
    scaler.unscale_(optimizer)


def double(parameter: torch.Tensor) -> None:
    parameter.grad.mul_(2)


def hooked(model: nn.Module, step: int) -> None:
    if not hasattr(model, "hooked"):
        model.hooked = [p.register_post_accumulate_grad_hook(double) for p in model.parameters()]
    plain(model, step)


def negative_zero(model: nn.Module, step: int) -> None:
    plain(model, step)
    model[3].bias.grad.zero_().neg_()


CHANGES = [clipped, scaled_through_data, one_bit, dropped, replaced, unscaled, negative_zero]


@pytest.mark.parametrize("script", [*CHANGES, hooked], ids=lambda script: script.__name__)
def test_gradient_changes_in_every_slot_are_detected_in_dry_runs(script):
    steps = WARMUP_SLOTS + 2
    harness = OverlapHarness(tower())
    for reference in expected(tower(), script, steps):
        harness.start()
        assert harness.slot(script).tobytes() == reference
    assert harness.early_chunks == [0] * steps
    assert not harness.overlap.enabled
    (message,) = harness.warnings
    assert "after backward has finished it" in message
    assert harness.broken == []


@pytest.mark.parametrize("script", [*CHANGES, twice], ids=lambda script: script.__name__)
def test_change_after_early_chunks_breaks_ring_and_disables_overlap(script):
    steps = WARMUP_SLOTS + 4
    changed = WARMUP_SLOTS + 1

    def sometimes(model: nn.Module, step: int) -> None:
        if step == changed:
            changes.append(True)
            script(model, step)
        else:
            plain(model, step)

    def take_first_chunk(_parameter: torch.Tensor) -> None:
        taken.extend(harness.shared.partial_slot.take_ready_sums(1))

    changes: list[bool] = []
    taken: list[SlotSum] = []
    harness = OverlapHarness(tower())
    for step, reference in enumerate(expected(tower(), sometimes, steps)):
        harness.start()
        if step != changed:
            assert harness.slot(sometimes).tobytes() == reference
            continue
        # The ring thread takes chunks during the backward pass, as soon as they are ready.
        hook = harness.model[0].weight.register_post_accumulate_grad_hook(take_first_chunk)
        submitted = harness.slot(sometimes)
        hook.remove()
        assert submitted is not taken[0].buffer, "the ring thread may still be sending that buffer"
        assert submitted.tobytes() == reference, "the resubmitted buffer must be correct"
        assert harness.broken == [7], "the links of the reduction's generation must be aborted"
        assert "after backward has finished it" in harness.shared.partial_slot.invalidated
        with pytest.raises(LinkBroken, match="without overlap"):
            harness.shared.partial_slot.take_ready_sums(1)
    assert harness.early_chunks[WARMUP_SLOTS] > 0
    assert harness.early_chunks[changed + 1 :] == [0] * (steps - changed - 1)
    assert not harness.overlap.enabled
    assert len(harness.warnings) == 1


def test_change_before_any_chunk_is_taken_does_not_break_ring():
    harness = OverlapHarness(tower())
    references = expected(
        tower(),
        lambda model, step: (clipped if step == WARMUP_SLOTS else plain)(model, step),
        WARMUP_SLOTS + 2,
    )
    harness.ready_chunks = lambda: 0  # The ring thread takes no chunks.
    for step, reference in enumerate(references):
        harness.start()
        assert harness.slot(clipped if step == WARMUP_SLOTS else plain).tobytes() == reference
    assert harness.broken == []
    assert harness.shared.partial_slot.invalidated is None
    assert not harness.overlap.enabled


def test_repeating_an_abandoned_slot_retracts_its_chunks():
    harness = OverlapHarness(tower())
    for _ in range(WARMUP_SLOTS):
        harness.start()
        harness.slot(plain)
    harness.start()
    harness.flat.begin_slot()
    harness.overlap.start(harness.step, 0, full=True, last=True)
    plain(harness.model, harness.step)
    assert harness.ready_chunks() > 0
    harness.overlap.cancel()
    assert harness.broken == []

    harness.slot(plain)
    assert harness.broken == [7]
