"""Steps of several rounds: the mean over all of them, the learning rate that goes with it, and the same bits always."""

from __future__ import annotations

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
from reknit.config.child_process_env import Endpoint
from reknit.events import CheckpointRequested, CheckpointWritten, StepsCommitted, WorkerCaughtUp
from reknit.ledger.exactly_once import verify
from reknit.runtime.errors import UsageError
from support.worker_group import Crew, alone, until

SCRIPT = "support.scripts.growing:train"
X = torch.randn(44, 5, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(X, X.sum(1, keepdim=True))


class Stream(IterableDataset):  # type: ignore[type-arg]
    """The same samples without numbers: nobody knows when they end."""

    def __iter__(self) -> Iterator[Any]:
        return iter(DATA[i] for i in range(len(DATA)))


def gradients(data: Any = DATA, **said: Any) -> list[tuple[Any, ...]]:
    """Index, rounds, samples, loss, a metric and the gradient of each step of a model that stays as it is."""
    torch.manual_seed(0)
    model, found = nn.Linear(5, 1), []
    with reknit.join() as ring:
        ring.track(model=model)
        for step in ring.steps(data, micro_batch=3, seed=2, **said):
            for x, y in step:
                step.backward(F.mse_loss(model(x), y))
                step.log(mean=x.double().mean())
            index = (step.index, step.rounds, step.batch, step.ends_epoch)
            found.append((*index, step.loss, step.metrics, model.weight.grad.clone()))
    return found


def test_rounds_add_up_to_one_larger_batch() -> None:
    """44 samples, 6 a round: 8 rounds, the last of 2 samples. With 3 rounds a step the epoch's last step has two."""
    small, large = gradients(slots=2, accumulate=3), gradients(slots=6)
    assert [one[:4] for one in small] == [(2, 3, 18, False), (5, 3, 18, False), (7, 2, 8, True)]
    for ours, theirs in zip(small, large, strict=True):
        assert ours[2] == theirs[2]
        assert ours[4] == pytest.approx(theirs[4], rel=1e-6)
        assert ours[5] == pytest.approx(theirs[5], rel=1e-12)
        torch.testing.assert_close(ours[6], theirs[6], rtol=1e-5, atol=1e-6)


def test_a_step_ends_with_its_epoch_also_where_nobody_knew_that_it_would() -> None:
    ends = [(2, 3, 18, False), (5, 3, 18, False), (7, 2, 8, True), (10, 3, 18, False)]
    assert [one[:4] for one in gradients(Stream(), slots=2, accumulate=3, epochs=2)][:4] == ends


def test_a_step_of_one_round_has_the_bits_that_it_has_without_a_schedule() -> None:
    plain, scheduled = gradients(slots=2), gradients(slots=2, accumulate={0: 1, 4: 2})
    assert [one[0] for one in scheduled] == [0, 1, 2, 3, 5, 7]
    for ours, theirs in zip(scheduled[:4], plain, strict=False):
        assert ours[:6] == theirs[:6]
        assert torch.equal(ours[6], theirs[6])


def test_a_schedule_begins_anew_with_each_epoch() -> None:
    assert [one[:2] for one in gradients(slots=2, accumulate=5, epochs=2)] == [(4, 5), (7, 3), (12, 5), (15, 3)]


def test_samples_that_are_not_finite_are_named_by_their_slot_in_the_whole_step() -> None:
    bad = X.clone()
    bad[:] = 1.0
    bad[7] = math.nan
    model = nn.Linear(5, 1)
    with reknit.join() as ring:
        ring.track(model=model)
        for step in ring.steps(TensorDataset(bad), micro_batch=11, slots=1, accumulate=4):
            for (x,) in step:
                step.backward(model(x).mean())
            [(slot, samples)] = step.nonfinite
            assert 7 in samples
            assert slot in range(4)
            assert math.isnan(step.loss or 0.0)


# ------------------------------------------------------------------------------------------------------- learning rate


@pytest.mark.parametrize(("rule", "factor"), [(None, 1.0), ("sqrt", 2.0), ("linear", 4.0)])
def test_the_learning_rate_follows_the_batch_and_stays_the_schedulers(rule: Any, factor: float) -> None:
    model = nn.Linear(5, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    first = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    with reknit.join() as ring, warnings.catch_warnings():
        warnings.simplefilter("error")
        ring.track(model=model, optimizer=optimizer, first=first)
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


def test_an_optimizer_that_fails_leaves_the_learning_rate_alone() -> None:
    class Fails(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            raise RuntimeError("no")

    model = nn.Linear(5, 1)
    optimizer = Fails(model.parameters(), lr=0.5)
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        for step in ring.steps(DATA, micro_batch=11, slots=2, accumulate=2, lr_rule="linear"):
            for x, y in step:
                step.backward(F.mse_loss(model(x), y))
            with pytest.raises(RuntimeError, match="no"):
                optimizer.step()
            assert optimizer.param_groups[0]["lr"] == 0.5
            optimizer.zero_grad()


# ------------------------------------------------------------------------------------------------------------- refused


def test_a_step_of_several_rounds_cannot_be_gone_through_again() -> None:
    def twice() -> None:
        model = nn.Linear(5, 1)
        with reknit.join() as ring:
            ring.track(model=model)
            for step in ring.steps(DATA, micro_batch=11, slots=2, accumulate=2):
                for x, y in (*step, *step):
                    step.backward(F.mse_loss(model(x), y))

    with pytest.raises(UsageError, match="took 2 rounds, and its micro-batches were asked for again"):
        twice()


def test_a_closure_does_not_know_the_batch_yet() -> None:
    def with_closure() -> None:
        model = nn.Linear(5, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        with reknit.join() as ring:
            ring.track(model=model, optimizer=optimizer)
            for _ in ring.steps(DATA, micro_batch=11, slots=2, accumulate=2, lr_rule="linear"):
                optimizer.step(lambda: 0.0)

    with pytest.raises(UsageError, match=r"SGD\.step\(closure\)"):
        with_closure()


def test_noise_is_not_to_be_seen_in_a_single_micro_batch() -> None:
    with reknit.join() as ring:
        ring.track(model=nn.Linear(5, 1))
        with pytest.raises(UsageError, match="there is one"):
            ring.steps(DATA, micro_batch=3, slots=1, accumulate=reknit.GradientNoise(largest=4))


def test_a_rule_that_there_is_not_is_refused() -> None:
    with reknit.join() as ring:
        ring.track(model=nn.Linear(5, 1))
        with pytest.raises(UsageError, match="no lr_rule 'cubic'"):
            ring.steps(DATA, micro_batch=3, lr_rule="cubic")  # type: ignore[arg-type]


# ----------------------------------------------------------------------------------------------- whoever dies and joins


def test_a_batch_that_grows_by_noise_is_the_same_whoever_dies_and_joins(endpoint: Endpoint, tmp_path: Path) -> None:
    """Two deaths in the middle of a step of several rounds, and a worker that gets the state there."""
    right = alone(SCRIPT, tmp_path)
    sizes = [rounds for rounds, _, _ in right.values()]
    assert {1, 2, 4} <= set(sizes), "it has grown"
    whole = {int(last): rounds for last, (rounds, _, _) in right.items()}
    two = next(last for last, rounds in whole.items() if rounds == 2)
    four = next(last for last, rounds in whole.items() if rounds == 4)
    with Crew(endpoint, tmp_path, SCRIPT) as crew:
        crew.verifies = True
        # in the second round of two, and in the third of four
        crew.start("w0", "w1", "w2", hold={"w1": (two, 0), "w2": (four - 1, 0)})
        crew.world("w0", "w1", "w2")
        crew.held("w1")
        crew.kill("w1")
        crew.world("w0", "w2")
        crew.held("w2")
        crew.start("w3")
        until(lambda: crew.caught_up("w3"), crew.story)
        crew.kill("w2")
        crew.world("w0", "w3")
        results = crew.finish("w0", "w3")
        proof = verify([received.event for received in crew.events])
        inner = [step for e in crew.of(StepsCommitted) for step in e.accumulated]
        caught_up = [e.step for e in crew.of(WorkerCaughtUp) if e.worker == "w3"]
    assert results == {"w0": right, "w3": right}
    assert caught_up == [four - 1], "it went on in the middle of that step"
    assert proof.ok, proof.text()
    assert sorted(set(inner)) == [step for step in range(75) if str(step) not in right]


def test_no_checkpoint_is_taken_in_the_middle_of_a_step(endpoint: Endpoint, tmp_path: Path) -> None:
    right = alone(SCRIPT, tmp_path, accumulate={"0": 5}, epochs=1)
    with Crew(endpoint, tmp_path, SCRIPT, accumulate={"0": 5}, epochs=1, checkpoints=True) as crew:
        crew.start("w0", "w1", hold={"w0": (1, 0)})
        crew.world("w0", "w1")
        crew.held("w0")
        crew.publish(CheckpointRequested(checkpoint="c", at_step=1))
        crew.go("w0")
        assert crew.finish("w0", "w1") == {"w0": right, "w1": right}
        written = {e.step for e in crew.of(CheckpointWritten) if e.checkpoint == "c"}
    assert len(written) == 1
    assert written <= {5, 10, 15}
