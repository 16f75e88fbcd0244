"""Tests for gradient accumulation over several rounds: averaging, learning rate scaling and
determinism.
"""

from __future__ import annotations

import itertools
import math
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

import reknit
from reknit._utils.errors import UsageError
from reknit.checkpoint.manifest import is_final_checkpoint
from reknit.config.child_process_env import Endpoint
from reknit.events import CheckpointCommitted, CheckpointRequested, StepsCommitted, WorkerCaughtUp
from support.services.ledger_records import verify
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.growing:train"
X = torch.randn(44, 5, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(X, X.sum(1, keepdim=True))


class Stream(IterableDataset):  # type: ignore[type-arg]
    """The same samples as an iterable dataset of unknown length."""

    def __iter__(self) -> Iterator[Any]:
        return iter(DATA[i] for i in range(len(DATA)))


def gradients(data: Any = DATA, **options: Any) -> list[tuple[Any, ...]]:
    """Return the index, rounds, batch size, loss, metrics and gradient of each step, without
    updating the model.
    """
    torch.manual_seed(0)
    model, found = nn.Linear(5, 1), []
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(data, micro_batch=3, seed=2, **options):
            for x, y in step:
                step.backward(F.mse_loss(model(x), y))
                step.log(mean=x.double().mean())
            index = (step.index, step.rounds, step.batch, step.ends_epoch)
            found.append((*index, step.loss, step.metrics, model.weight.grad.clone()))
    return found


def test_accumulated_rounds_match_larger_batch() -> None:
    """44 samples at 6 per round give 8 rounds.

    With 3 rounds per step, the epoch's last step has only two.
    """
    small, large = gradients(slots=2, accumulate=3), gradients(slots=6)
    assert [one[:4] for one in small] == [(2, 3, 18, False), (5, 3, 18, False), (7, 2, 8, True)]
    for ours, theirs in zip(small, large, strict=True):
        assert ours[2] == theirs[2]
        assert ours[4] == pytest.approx(theirs[4], rel=1e-6)
        assert ours[5] == pytest.approx(theirs[5], rel=1e-12)
        torch.testing.assert_close(ours[6], theirs[6], rtol=1e-5, atol=1e-6)


def test_step_ends_with_epoch_for_stream_of_unknown_length() -> None:
    ends = [(2, 3, 18, False), (5, 3, 18, False), (7, 2, 8, True), (10, 3, 18, False)]
    assert [one[:4] for one in gradients(Stream(), slots=2, accumulate=3, epochs=2)][:4] == ends


def test_single_round_step_is_identical_with_and_without_schedule() -> None:
    plain, scheduled = gradients(slots=2), gradients(slots=2, accumulate={0: 1, 4: 2})
    assert [one[0] for one in scheduled] == [0, 1, 2, 3, 5, 7]
    for ours, theirs in zip(scheduled[:4], plain, strict=False):
        assert ours[:6] == theirs[:6]
        assert torch.equal(ours[6], theirs[6])


def test_accumulation_restarts_at_each_epoch() -> None:
    assert [one[:2] for one in gradients(slots=2, accumulate=5, epochs=2)] == [
        (4, 5),
        (7, 3),
        (12, 5),
        (15, 3),
    ]


def test_nonfinite_samples_are_reported_by_slot_within_whole_step() -> None:
    bad = X.clone()
    bad[:] = 1.0
    bad[7] = math.nan
    model = nn.Linear(5, 1)
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(TensorDataset(bad), micro_batch=11, slots=1, accumulate=4):
            for (x,) in step:
                step.backward(model(x).mean())
            [(slot, samples)] = step.nonfinite
            assert 7 in samples
            assert slot in range(4)
            assert math.isnan(step.loss or 0.0)


# Learning rate


@pytest.mark.parametrize(("rule", "factor"), [(None, 1.0), ("sqrt", 2.0), ("linear", 4.0)])
def test_lr_rule_scales_rate_without_affecting_scheduler(rule: Any, factor: float) -> None:
    model = nn.Linear(5, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    first = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    state = reknit.State()
    with reknit.join(state) as ring, warnings.catch_warnings():
        warnings.simplefilter("error")
        state.model, state.optimizer, state.first = model, optimizer, first
        steps = ring.steps(DATA, micro_batch=3, slots=1, accumulate={0: 1, 2: 4}, lr_rule=rule)
        for number, step in enumerate(steps):
            for x, y in step:
                step.backward(F.mse_loss(model(x), y))
            before = model.weight.detach().clone()
            optimizer.step()
            rate = 0.5 ** (number + 1)
            assert step.rounds == (1 if number in {0, 1, 5} else 4)
            used = rate * (factor if step.rounds == 4 else 1.0)
            torch.testing.assert_close(model.weight.detach(), before - used * model.weight.grad)
            assert optimizer.param_groups[0]["lr"] == rate
            first.step()
            assert first.get_last_lr() == [rate / 2]


def test_lr_rule_rejects_a_script_that_catches_errors_of_the_optimizer() -> None:
    class Fails(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            raise RuntimeError("no")

    model = nn.Linear(5, 1)
    optimizer = Fails(model.parameters(), lr=0.5)

    def catch() -> None:
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(DATA, micro_batch=11, slots=2, accumulate=2, lr_rule="linear"):
                for x, y in step:
                    step.backward(F.mse_loss(model(x), y))
                with pytest.raises(RuntimeError, match="no"):
                    optimizer.step()

    with pytest.raises(UsageError, match="lr_rule could not restore"):
        catch()
    assert optimizer.param_groups[0]["lr"] == 0.5


# Invalid usage


def test_accumulated_step_cannot_be_iterated_twice() -> None:
    def twice() -> None:
        model = nn.Linear(5, 1)
        state = reknit.State(model=model)
        with reknit.join(state) as ring:
            for step in ring.steps(DATA, micro_batch=11, slots=2, accumulate=2):
                for x, y in itertools.chain(step, step):
                    step.backward(F.mse_loss(model(x), y))

    with pytest.raises(UsageError, match="accumulated 2 rounds"):
        twice()


def test_lr_rule_rejects_optimizer_closure() -> None:
    def with_closure() -> None:
        model = nn.Linear(5, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for _ in ring.steps(DATA, micro_batch=11, slots=2, accumulate=2, lr_rule="linear"):
                optimizer.step(lambda: 0.0)

    with pytest.raises(UsageError, match=r"SGD\.step\(closure\)"):
        with_closure()


def test_gradient_noise_requires_several_micro_batches() -> None:
    state = reknit.State(model=nn.Linear(5, 1))
    with reknit.join(state) as ring, pytest.raises(UsageError, match="has only one"):
        ring.steps(DATA, micro_batch=3, slots=1, accumulate=reknit.GradientNoise(largest=4))


def test_unknown_lr_rule_is_rejected() -> None:
    state = reknit.State(model=nn.Linear(5, 1))
    with reknit.join(state) as ring, pytest.raises(UsageError, match="unknown lr_rule 'cubic'"):
        ring.steps(DATA, micro_batch=3, lr_rule="cubic")  # type: ignore[arg-type]


# Failures and joins


@pytest.mark.slow
def test_noise_based_batch_size_is_unaffected_by_deaths_and_joins(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    """Two workers die in the middle of accumulated steps, and one worker syncs in the middle of
    one.
    """
    expected = alone(SCRIPT, tmp_path)
    sizes = [rounds for rounds, _, _ in expected.values()]
    assert {1, 2, 4} <= set(sizes), "the batch size must grow"
    whole = {int(last): rounds for last, (rounds, _, _) in expected.items()}
    two = next(last for last, rounds in whole.items() if rounds == 2)
    four = next(last for last, rounds in whole.items() if rounds == 4)
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.verifies = True
        # Pause in the second of two rounds, and in the third of four.
        group.start("w0", "w1", "w2", hold={"w1": (two, 0), "w2": (four - 1, 0)})
        group.world("w0", "w1", "w2")
        group.held("w1")
        group.kill("w1")
        group.world("w0", "w2")
        group.held("w2")
        group.start("w3")
        group.kill("w2")
        group.world("w0", "w3")
        results = group.finish("w0", "w3")
        proof = verify([received.event for received in group.events])
        inner = [step for e in group.of(StepsCommitted) for step in e.accumulated]
        caught_up = [e.step for e in group.of(WorkerCaughtUp) if e.worker == "w3"]
    assert results == {"w0": expected, "w3": expected}
    assert caught_up == [four - 1], "w3 must catch up in the middle of the step"
    assert proof.ok, proof.text()
    assert sorted(set(inner)) == [step for step in range(75) if str(step) not in expected]


@pytest.mark.slow
def test_checkpoint_is_not_taken_mid_accumulation(endpoint: Endpoint, tmp_path: Path) -> None:
    expected = alone(SCRIPT, tmp_path, accumulate={"0": 5}, epochs=1)
    with WorkerGroup(
        endpoint, tmp_path, SCRIPT, accumulate={"0": 5}, epochs=1, checkpoints=True
    ) as group:
        group.start("w0", "w1", hold={"w0": (1, 0)})
        group.world("w0", "w1")
        group.held("w0")
        group.publish(CheckpointRequested(at_step=1))
        group.go("w0")
        assert group.finish("w0", "w1") == {"w0": expected, "w1": expected}
        written = {
            e.step for e in group.of(CheckpointCommitted) if not is_final_checkpoint(e.checkpoint)
        }
    assert len(written) == 1
    assert written <= {5, 10, 15}
