"""Tests that reading micro-batches ahead is rejected, and that `step.skip` leaves out a
micro-batch.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.events import StepsCommitted, WorkerFailed
from reknit.worker.process import script_misuse
from support.scripts import read_ahead
from support.scripts.passes import ROWS, backward, net
from support.worker.loop_bodies import equal, plain, train
from support.worker_group import WorkerGroup, alone

SCRIPT = f"{read_ahead.__name__}:train"
TOO_EARLY = "requested the next micro-batch of step"


@pytest.mark.parametrize("plain_backward", [True, False])
@pytest.mark.parametrize("slots", [1, 4])
@pytest.mark.parametrize("reader", list(read_ahead.READERS))
def test_reading_ahead_is_rejected(
    reader: str, slots: int, plain_backward: bool, tmp_path: Path
) -> None:
    with pytest.raises(UsageError, match=f"{TOO_EARLY} 0") as error:
        alone(SCRIPT, tmp_path, reader=reader, slots=slots, plain_backward=plain_backward)
    assert "call step.skip()" in str(error.value)
    assert "prefetcher" in error.value.hint


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reader", "plain_backward"), [("list", False), ("one_ahead", True), ("pairwise", False)]
)
def test_reading_ahead_is_rejected_when_each_worker_has_one_slot(
    reader: str, plain_backward: bool, endpoint: Endpoint, tmp_path: Path
) -> None:
    """A second attempt at the slot must not hide the mistake by supplying the micro-batch that is
    read ahead.
    """
    with WorkerGroup(
        endpoint, tmp_path, SCRIPT, reader=reader, slots=2, plain_backward=plain_backward
    ) as group:
        group.start("w0", "w1")
        group.world("w0", "w1")
        group.until(lambda: f"{TOO_EARLY} 0" in group.failure("w0") + group.failure("w1"))
        assert not group.of(StepsCommitted)


@pytest.mark.slow
def test_peer_completes_run_when_one_worker_continues_without_skip(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    script = f"{read_ahead.__name__}:continue_on_one_worker"
    expected = alone(script, tmp_path)
    with WorkerGroup(endpoint, tmp_path, script) as group:
        group.start("w0", "w1")
        group.world("w0", "w1")
        group.until(lambda: group.of(WorkerFailed))
        (failed,) = group.of(WorkerFailed)
        assert (failed.worker, failed.step, failed.usage_error) == ("w1", 1, True)
        assert "call step.skip()" in failed.error
        group.world("w0")
        assert group.finish("w0") == {"w0": expected}


def test_reading_ahead_is_rejected_when_it_starts_late_in_run() -> None:
    def in_step(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for x, y in read_ahead.one_ahead(step) if step.index > script_misuse.EARLY else step:
            F.cross_entropy(model(x), y).backward()
        optimizer.step()

    with pytest.raises(UsageError, match=f"{TOO_EARLY} {script_misuse.EARLY + 1}"):
        train(in_step, epochs=5)


def test_reading_ahead_is_rejected_in_further_pass() -> None:
    def in_step(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        plain(step, model, optimizer)
        for x, y in read_ahead.one_ahead(step):
            F.cross_entropy(model(x), y).backward()

    with pytest.raises(UsageError, match=f"{TOO_EARLY} 0"):
        train(in_step)


@pytest.mark.parametrize("processed", [0, 1])
def test_request_from_another_thread_is_rejected(processed: int) -> None:
    """Whether a prefetching thread overtakes the backward pass is a race, so the error must not
    depend on that.
    """

    def in_step(step: Any, model: nn.Module, _: torch.optim.Optimizer) -> None:
        batches = iter(step)
        for _number in range(processed):
            backward(step, model, next(batches))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lambda: next(batches)).result()

    with pytest.raises(UsageError, match="a micro-batch was requested on the thread"):
        train(in_step)


@pytest.mark.parametrize(
    "calls", [("skip",), ("backward", "skip"), ("plain", "skip"), ("skip", "backward")]
)
def test_skipped_micro_batch_is_excluded_from_gradient_and_loss(calls: tuple[str, ...]) -> None:
    def in_step(step: Any, model: nn.Module, _: torch.optim.Optimizer) -> None:
        for _pass in range(2):
            kept = []
            for number, (x, y) in enumerate(step):
                loss = F.cross_entropy(model(x), y)
                if number != 1:
                    step.backward(loss)
                    kept.append((x, y))
                    continue
                for call in calls:
                    if call == "skip":
                        step.skip()
                    elif call == "backward":
                        step.backward(loss)
                    else:
                        loss.backward()
            x, y = (torch.cat(part) for part in zip(*kept, strict=True))
            loss, parameters = F.cross_entropy(model(x), y), list(model.parameters())
            torch.testing.assert_close(
                [p.grad for p in parameters], list(torch.autograd.grad(loss, parameters))
            )
            assert step.loss == pytest.approx(loss.item(), rel=1e-5)
        model.zero_grad()

    train(in_step, epochs=1)


def test_plain_backward_is_accepted_when_only_newly_unfrozen_parameters_get_gradients() -> None:
    def in_turns(*, plain_backward: bool) -> nn.Module:
        model = net()
        first, _, last = model.children()
        last.requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(ROWS, micro_batch=8, slots=4):
                first.requires_grad_(step.index % 2 == 0)
                last.requires_grad_(step.index % 2 == 1)
                for x, y in step:
                    if plain_backward:
                        F.cross_entropy(model(x), y).backward()
                    else:
                        backward(step, model, (x, y))
                optimizer.step()
        return model

    assert equal(in_turns(plain_backward=True), in_turns(plain_backward=False))


@pytest.mark.parametrize("skips", [False, True])
def test_gradient_is_recognized_when_parameter_is_unfrozen_only_inside_micro_batch(
    skips: bool,
) -> None:
    model = net()
    first, _, last = model.children()
    last.requires_grad_(False)
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(ROWS, micro_batch=8, slots=4, steps=1):
            for x, y in step:
                last.requires_grad_(True)
                F.cross_entropy(last(first(x).detach()), y).backward()
                last.requires_grad_(False)
                if skips:
                    step.skip()
            assert [p.grad is None for p in last.parameters()] == [skips, skips]


def test_training_is_accepted_when_it_runs_entirely_on_another_thread() -> None:
    with ThreadPoolExecutor(1) as pool:
        model = pool.submit(train, plain).result()
    assert equal(model, train(plain))
