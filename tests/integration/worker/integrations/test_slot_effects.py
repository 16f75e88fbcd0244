"""What a Trainer's slots change in a ring of one worker, compared with the Trainer's own loop."""

from __future__ import annotations

import contextlib
import math
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.worker.process import current_session
from reknit.worker.ring import trainer_ring
from reknit.worker.ring.api import Session
from reknit.worker.ring.attributes.slots import SlotEffects

pytestmark = pytest.mark.slow  # Importing transformers takes several seconds.

# A job has only one training, so each of these uses a session without a launcher.
CONTEXT = WorkerContext(
    endpoint=Endpoint(url=""), job="j", run="r", node="n", worker="w", incarnation=1
)
ONLY_WORKER = SimpleNamespace(is_main=True, is_local_main=True, wait=lambda *_, **__: None)
STEPS = 12
# The most micro-batches that each case may compute again in an ordinary step.
EXTRA_SLOTS = {
    "append": 0,
    "add": 0,
    "overwrite": 0,
    "extremes": 0,
    "moving_average": 0,
    "log_each": 0,
    "log_rarely": 0,
    "log_first": 0,
    "late_weight": 0,
    "timer": 0,
    "lazy_hook": 0,
    "meter": 1,
    "activation": 1,
    "by_key": None,
    "flush": None,
    "growing_tensor": None,
    "cache": None,
}


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    from reknit.worker.integrations import ring_role
    from reknit.worker.integrations.transformers import ring_training
    from support import slot_effects

    def train(case: Any, *, in_ring: bool, slots: int = 4, norm: Any = None) -> Any:
        slot_effects.OBSERVED.clear()
        slot_effects.COMPUTED.clear()
        case = getattr(slot_effects, case) if isinstance(case, str) else case
        model = slot_effects.Model(norm and norm())
        trainer = slot_effects.Recording(case, model, os.fspath(tmp_path), slots)
        if in_ring:
            with monkeypatch.context() as patch:
                patch.setenv(WORKER, to_env(CONTEXT))
                patch.setattr(current_session, "history", type(current_session.history)())
                patch.setattr(trainer_ring, "open_session", lambda state: Session(None, state))
                patch.setattr(trainer_ring, "is_state_available", lambda _: False)
                patch.setattr(ring_role, "_setup", lambda: ONLY_WORKER)
                ring_training.train(trainer, None, trainer.train)
            current_session.at_script_end.pop_all()
        else:
            trainer.train()
        weights = slot_effects.flatten(list(model.parameters()))
        return [*slot_effects.OBSERVED, weights], list(slot_effects.COMPUTED)

    return train


def assert_close(found: list[list[Any]], expected: list[list[Any]]) -> None:
    assert len(found) == len(expected)
    for row, expected_row in zip(found, expected, strict=True):
        assert len(row) == len(expected_row)
        for value, wanted in zip(row, expected_row, strict=True):
            assert type(value) is type(wanted)
            assert value == wanted or math.isclose(value, wanted, rel_tol=1e-4, abs_tol=1e-6)


@pytest.mark.parametrize("slots", [4, 10])
@pytest.mark.parametrize("case", EXTRA_SLOTS)
def test_attributes_and_logs_equal_those_of_the_trainers_own_loop(
    train: Any, case: str, slots: int
) -> None:
    expected, _ = train(case, in_ring=False, slots=slots)
    found, computed = train(case, in_ring=True, slots=slots)
    assert_close(found, expected)
    if EXTRA_SLOTS[case] is not None:
        fewest = min(computed.count(step) for step in range(STEPS) if step % 6 != 5)
        assert fewest == slots + EXTRA_SLOTS[case]


@pytest.mark.parametrize("momentum", [0.1, 0.003, None])
def test_batch_normalization_updates_its_statistics_once_per_slot(
    train: Any, momentum: float | None
) -> None:
    def norm() -> torch.nn.Module:
        return torch.nn.BatchNorm1d(8, momentum=momentum)

    expected, _ = train("nothing", in_ring=False, norm=norm)
    found, computed = train("nothing", in_ring=True, norm=norm)
    assert_close(found, expected)
    assert momentum is None or computed.count(STEPS - 2) == 4


def test_guarded_update_is_replayed_in_a_step_without_a_slot_of_the_main_process(
    train: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    from support import slot_effects

    role = SimpleNamespace(is_main=True)
    original = SlotEffects.recording

    @contextlib.contextmanager
    def as_other_worker_in_step_5(effects, slot, **_):
        role.is_main = effects._step != 5
        with original(effects, slot, is_main=role.is_main):
            yield
        role.is_main = True

    def guarded(*args):
        if role.is_main:
            slot_effects.growing_tensor(*args)

    monkeypatch.setattr(SlotEffects, "recording", as_other_worker_in_step_5)
    assert_close(train(guarded, in_ring=True)[0], train(guarded, in_ring=False)[0])


def test_trainer_without_effects_computes_each_slot_once(train: Any) -> None:
    assert train("nothing", in_ring=True)[1] == train("nothing", in_ring=False)[1]


@pytest.mark.parametrize(
    ("case", "name"),
    [
        ("annealing", "model.passes"),
        ("reversal", "model.passes"),
        ("memory_bank", "trainer.window"),
    ],
)
def test_value_that_feeds_the_next_gradient_is_refused(train: Any, case: str, name: str) -> None:
    with pytest.raises(UsageError, match=f"depends on {name}"):
        train(case, in_ring=True)


def test_nondeterministic_gradient_is_not_blamed_on_an_attribute(train: Any) -> None:
    def noisy(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
        model.passes += 1
        return loss * (1 + (-1) ** next(calls) * next(calls) % 7 / 1000)

    calls = iter(range(10**6))
    found, _ = train(noisy, in_ring=True)
    assert len(found) > STEPS


def test_each_slot_draws_other_numbers_from_the_trainers_generator(train: Any) -> None:
    def draw(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
        weight = trainer.generator.random()
        trainer.notes.setdefault("weights", []).append(weight)
        return loss * weight

    found, _ = train(draw, in_ring=True)
    weights = [value for value in max(found[:-1], key=len) if type(value) is float and value]
    assert len(set(weights)) == len(weights) > 40
