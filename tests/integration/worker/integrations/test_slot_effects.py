"""What a Trainer's slots change in a ring of one worker, compared with the Trainer's own loop."""

from __future__ import annotations

import collections
import itertools
import logging
import math
import os
import queue
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, to_env
from reknit.worker.process import current_session
from support.generated_trainers import printed_flags
from support.ring_in_process import CONTEXT, ONLY_WORKER, train_in_ring

pytestmark = pytest.mark.slow  # Importing transformers takes several seconds.

STEPS = 12
# The rules that the error of each case names.
FLAGS = {
    "append": "trainer.lists.*=append,trainer.window=append",
    "add": "model.loads=sum,model.passes=count,trainer.notes.high=sum,trainer.notes.histogram=sum,"
    "trainer.notes.total=sum",
    "extremes": "trainer.notes.max=max,trainer.notes.min=min",
    "moving_average": "trainer.meter.mean=decay:0.95",
    "log_each": "",
    "log_rarely": "model.passes=count",
    "late_weight": "model.passes=count",
    "annealing": "model.passes=count",
    "timer": "trainer.seconds=sum,trainer.started=last_change",
    "lazy_hook": "model.has_hook=cache",
    "activation": "trainer.notes.activation=cache",
    "late_caches": "",
    "aliases": "support.slot_effects.SHARED.calls=count,support.slot_effects.SHARED.losses=append",
    "signal_flag": "",
}


@pytest.fixture
def train(tmp_path: Path) -> Any:
    from support import slot_effects

    def train(case: Any, *, in_ring: bool, slots: int = 4, norm=None, merge="", setup=None) -> Any:
        slot_effects.OBSERVED.clear()
        slot_effects.COMPUTED.clear()
        slot_effects.SHARED.update(calls=0, losses=[])
        case = getattr(slot_effects, case) if isinstance(case, str) else case
        model = slot_effects.Model(norm and norm())
        trainer = slot_effects.Recording(case, model, os.fspath(tmp_path), slots)
        if setup:
            setup(trainer)
        if in_ring:
            train_in_ring(trainer, f"{merge},support.slot_effects.COMPUTED=cache")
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
@pytest.mark.parametrize("case", FLAGS)
def test_printed_flags_give_the_values_and_logs_of_the_trainers_own_loop(
    train: Any, case: str, slots: int
) -> None:
    if FLAGS[case]:
        with pytest.raises(UsageError) as error:
            train(case, in_ring=True, slots=slots)
        assert ",".join(sorted(printed_flags(error.value.hint))) == FLAGS[case]
    expected, calls = train(case, in_ring=False, slots=slots)
    found, computed = train(case, in_ring=True, slots=slots, merge=FLAGS[case])
    assert_close(found, expected)
    assert len(computed) == len(calls) + (2 if case == "signal_flag" else 0)


@pytest.mark.parametrize(
    ("case", "merge"),
    [
        ("overwrite", "trainer.notes=last_change,trainer.notes.is_high=last"),
        ("by_key", "trainer.notes=last_change,trainer.notes.classes=append"),
        ("growing_tensor", "trainer.notes.bank=append"),
        ("deleting_log", "model.passes=count,trainer.lists=append"),
        ("double_count", "model.passes=count"),
    ],
)
def test_declared_rules_give_the_values_of_the_trainers_own_loop(train, case, merge) -> None:
    assert_close(train(case, in_ring=True, merge=merge)[0], train(case, in_ring=False)[0])


@pytest.mark.parametrize(
    ("case", "merge", "advice"),
    [
        ("meter", "", "no rule describes the update of trainer.meter.mean"),
        ("late_center", "", "model.center"),
        ("average_from_none", "", "no rule describes the update of trainer.notes.mean"),
        ("transient_bank", "", "--merge model.bank=append"),
        ("fraction", "trainer.meter=count", "--merge trainer.meter.total=sum"),
        ("flush", "trainer.notes=append", "trainer.notes.pending"),
        ("add", "*=sum,trainer.notes.high=count", "trainer.notes.high"),
        ("extremes", "trainer.notes=append", "--merge trainer.notes.max=max"),
    ],
)
def test_rule_that_does_not_fit_is_refused(train, case, merge, advice) -> None:
    with pytest.raises(UsageError, match="does not support") as error:
        train(case, in_ring=True, merge=merge, slots=1 if case == "flush" else 4)
    assert "restart mode" in error.value.hint
    assert advice in f"{error.value} {error.value.hint}"


@pytest.mark.parametrize("momentum", [0.1, 0.003, None])
def test_batch_normalization_updates_its_statistics_once_per_slot(
    train: Any, momentum: float | None
) -> None:
    def norm() -> torch.nn.Module:
        return torch.nn.BatchNorm1d(8, momentum=momentum)

    expected, _ = train("nothing", in_ring=False, norm=norm)
    found, computed = train("nothing", in_ring=True, norm=norm)
    assert_close(found, expected)
    assert computed.count(STEPS - 2) == 4


def test_momentum_encoder_is_refused(train: Any) -> None:
    with pytest.raises(UsageError, match=r"parameters were changed .* model\.key"):
        train("momentum_encoder", in_ring=True)


def test_momentum_encoder_is_refused_if_it_starts_after_a_warmup(train: Any) -> None:
    with pytest.raises(UsageError, match=r"parameters were changed .* model\.key"):
        train(
            "late_momentum_encoder", in_ring=True, setup=lambda t: setattr(t.args, "max_steps", 40)
        )


def endless(rows):
    while True:
        yield from rows


def noise():
    generator = np.random.default_rng(0)
    while True:
        yield generator.random()


def new_scaler():
    from sklearn.preprocessing import StandardScaler

    return StandardScaler()


def fit(scaler):
    return scaler.partial_fit([[1.0]])


def count_in_first(table):
    table[0] += 1


def count_late(table):
    from support import slot_effects

    if slot_effects.COMPUTED[-1] == 6:  # This step has no thorough comparison.
        table[1501] += 1


@pytest.mark.parametrize(
    ("create", "change"),
    [
        (itertools.count, next),
        (lambda: itertools.cycle([0]), next),
        (lambda: zip(itertools.repeat(0), range(999), strict=False), next),
        (lambda: endless([None]), next),
        (lambda: endless(DataLoader([0, 0, 0])), next),
        (lambda: iter(DataLoader(range(999))), next),
        (noise, next),
        (new_scaler, fit),
        (lambda: collections.UserDict({0: 0}), count_in_first),
        (lambda: bytearray(1), count_in_first),
        (lambda: [0] * 5000, count_late),
    ],
)
def test_change_of_an_iterator_or_of_a_librarys_object_is_refused(train, create, change) -> None:
    def setup(trainer):
        trainer.held = create()

    def case(model, trainer, loss):
        change(trainer.held)

    with pytest.raises(UsageError, match=r"changes trainer\.held") as error:
        train(case, in_ring=True, setup=setup)
    flags = ",".join(printed_flags(error.value.hint))
    if isinstance(create(), Iterator):
        assert not flags, "with any rule, a loss that reads the items would give other weights"
        flags = "trainer.held=cache"
    found = train(case, in_ring=True, setup=setup, merge=flags)[0]
    assert found[-1] == train(case, in_ring=False, setup=setup)[0][-1]


def test_objects_of_libraries_that_only_fill_a_cache_need_no_flag(train, tmp_path) -> None:
    import pandas
    from omegaconf import OmegaConf
    from transformers import TrainerCallback

    def setup(trainer):
        trainer.config = OmegaConf.create({"scale": "${base}", "base": 2.0})
        trainer.frame = pandas.DataFrame({"weight": [0.5]})
        trainer.logger = logging.getLogger("losses")
        trainer.path = tmp_path / "losses.txt"
        trainer.ids = itertools.count()  # Only `log` advances it.
        trainer.add_callback(Numbering(trainer.ids))

    class Numbering(TrainerCallback):
        def __init__(self, ids):
            self.ids = ids

        def on_log(self, *_, **__):
            next(self.ids)

    def case(model, trainer, loss):
        trainer.logger.info("%s", loss)
        with trainer.path.open("a") as file:
            print(loss.item(), file=file)
        return loss * trainer.config.scale * trainer.frame["weight"][0]

    found, expected = (train(case, in_ring=ring, setup=setup)[0] for ring in (True, False))
    assert found[-1] == expected[-1]


def test_object_that_another_thread_changes_needs_no_flag(train) -> None:
    samples, is_over = queue.Queue(), threading.Event()
    has_sampled = threading.Event()

    def sample():
        while not is_over.wait(0.001):
            samples.put(0)
            has_sampled.set()

    def case(model, trainer, loss):
        has_sampled.clear()
        has_sampled.wait()

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        found = train(case, in_ring=True, setup=lambda trainer: vars(trainer).update(q=samples))
    finally:
        is_over.set()
        thread.join()
    assert found[0][-1] == train("nothing", in_ring=False)[0][-1]


def test_pretrained_model_with_hidden_states_and_evaluations_needs_no_flag(tmp_path: Path) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

    class Distilling(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, **_):
            outputs = model(**inputs, output_hidden_states=True)
            loss = outputs.loss + outputs.hidden_states[-1].mean()
            return (loss, outputs) if return_outputs else loss

    sizes = {"hidden_size": 4, "num_attention_heads": 1, "intermediate_size": 4, "vocab_size": 8}
    LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **sizes)).save_pretrained(tmp_path / "base")
    rows = [{"input_ids": [index % 8, 1], "labels": [0, index % 3]} for index in range(32)]
    options = {"eval_strategy": "epoch", "prediction_loss_only": True, "save_strategy": "no"}

    def create() -> Any:
        arguments = TrainingArguments(
            os.fspath(tmp_path), gradient_accumulation_steps=2, use_cpu=True, **options
        )
        model = LlamaForCausalLM.from_pretrained(tmp_path / "base")
        return Distilling(model, arguments, train_dataset=rows, eval_dataset=rows)

    train_in_ring(found := create())
    (expected := create()).train()
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_older_weight_normalization_needs_no_flag(train: Any) -> None:
    def norm() -> torch.nn.Module:
        torch.manual_seed(0)
        with pytest.warns(FutureWarning):
            return torch.nn.utils.weight_norm(torch.nn.Linear(8, 8))

    assert_close(*(train("nothing", in_ring=in_ring, norm=norm)[0] for in_ring in (True, False)))


def test_trainer_without_effects_computes_each_slot_once(train: Any) -> None:
    assert train("nothing", in_ring=True)[1] == train("nothing", in_ring=False)[1]


def test_each_slot_draws_other_numbers_from_the_trainers_generator(train: Any) -> None:
    def draw(model: Any, trainer: Any, loss: torch.Tensor) -> torch.Tensor:
        weight = trainer.generator.random()
        trainer.notes.setdefault("weights", []).append(weight)
        return loss * weight

    found, _ = train(draw, in_ring=True, merge="trainer.notes=append")
    weights = [value for value in max(found[:-1], key=len) if type(value) is float and value]
    assert len(set(weights)) == len(weights) > 40


def test_classifier_of_transformers_needs_no_flag(tmp_path: Path) -> None:
    """Its first forward pass writes the kind of its task to its configuration."""
    from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

    sizes = {"hidden_size": 4, "num_attention_heads": 1, "intermediate_size": 4, "vocab_size": 8}
    model = BertForSequenceClassification(BertConfig(num_hidden_layers=1, **sizes))
    rows = [{"input_ids": [index % 8], "labels": index % 2} for index in range(48)]
    arguments = TrainingArguments(
        os.fspath(tmp_path), gradient_accumulation_steps=2, use_cpu=True, save_strategy="no"
    )
    train_in_ring(Trainer(model, arguments, train_dataset=rows))
    assert model.config.problem_type == "single_label_classification"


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
