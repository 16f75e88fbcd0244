"""What a Trainer's slots change in a ring of one worker, compared with the Trainer's own loop."""

from __future__ import annotations

import contextlib
import math
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.worker.process import current_session
from reknit.worker.ring.script import session
from reknit.worker.trainer import trainer_loop, trainer_ring
from reknit.worker.trainer.effects.slots import SlotEffects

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
    from reknit.worker.integrations.transformers.ring import training as ring_training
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
                patch.setattr(session, "check_join", lambda: None)
                patch.setattr(trainer_loop, "Fence", mock.Mock())  # It needs a broker.
                patch.setattr(trainer_ring, "is_state_available", lambda _: False)
                patch.setattr(ring_role, "_setup", lambda: ONLY_WORKER)
                ring_training.train(trainer, None, trainer.train)
            current_session.at_script_end.pop_all()
        else:
            trainer.train()
        weights = slot_effects.flatten(list(model.parameters()))
        return [*slot_effects.OBSERVED, weights], list(slot_effects.COMPUTED)

    yield train
    current_session.set_current(None)  # Otherwise, no later test of this process could join a ring.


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


class DynamicRope(torch.nn.Module):
    """Scales its input with the frequencies for a sequence whose length depends on that input."""

    def __init__(self, length_of):
        from transformers import LlamaConfig
        from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding

        super().__init__()
        config = LlamaConfig(hidden_size=8, num_attention_heads=1, max_position_embeddings=8)
        config.rope_parameters = {"rope_type": "dynamic", "factor": 4.0, "rope_theta": 10000.0}
        self.rotary = LlamaRotaryEmbedding(config)
        self.length_of = length_of

    def forward(self, x):
        cos, _ = self.rotary(x, torch.arange(self.length_of(x))[None])
        return x * cos[0, 1]


def variation(x):
    return int(x.detach().abs().sum() * 1000) % 4


def test_dynamic_rope_is_refused_if_slots_rescale_it_differently(train):
    with pytest.raises(UsageError, match="dynamic RoPE"):
        train("nothing", in_ring=True, norm=lambda: DynamicRope(lambda x: 9 + variation(x)))


@pytest.mark.parametrize("length_of", [lambda _: 12, lambda x: 4 + variation(x)])
def test_dynamic_rope_works_with_equal_or_short_sequences(train, length_of):
    found, expected = (
        train("nothing", in_ring=in_ring, norm=lambda: DynamicRope(length_of))[0][-1]
        for in_ring in (True, False)
    )
    assert found == expected


def test_trainer_that_would_use_data_parallel_is_refused(train, monkeypatch):
    monkeypatch.setattr("transformers.TrainingArguments.n_gpu", 2)
    with pytest.raises(UsageError, match="sees several devices"):
        train("nothing", in_ring=True)


@pytest.mark.parametrize(("given", "repository"), [(None, "me/first"), ("fixed", "me/fixed")])
def test_restarted_main_process_pushes_to_the_runs_first_repository(
    tmp_path, monkeypatch, given, repository
):
    from transformers import Trainer, TrainingArguments

    from reknit.worker.integrations import ring_role

    hub = SimpleNamespace(create_repo=lambda name, **_: SimpleNamespace(repo_id=f"me/{name}"))
    monkeypatch.setattr("transformers.trainer.hf_api", lambda: hub)
    monkeypatch.setenv(WORKER, to_env(CONTEXT))
    monkeypatch.setattr(current_session, "history", type(current_session.history)())
    monkeypatch.setattr(ring_role, "_setup", lambda: ONLY_WORKER)
    monkeypatch.setattr(ring_role, "_output_dirs", [])
    arguments = TrainingArguments(
        os.fspath(tmp_path / "second"), push_to_hub=True, hub_model_id=given, use_cpu=True
    )
    trainer = Trainer(torch.nn.Linear(1, 1), arguments)
    arguments.output_dir = os.fspath(tmp_path / "first")  # As the run's state does.
    ring_role.set_main_process(trainer, is_main=True)
    assert trainer.hub_model_id == repository
