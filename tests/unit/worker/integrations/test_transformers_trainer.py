"""Tests that reknit's Hugging Face Trainer with one worker matches the standard Trainer up to rounding."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from transformers import EarlyStoppingCallback, TrainerCallback, TrainingArguments
from transformers.trainer_callback import ExportableState

from reknit.runtime.errors import UsageError
from reknit.transformers import Trainer
from reknit.worker.integrations.transformers import _compat
from reknit.worker.integrations.transformers.trainer import RingTraining
from reknit.worker.process import script_misuse

CLOCKS = ("runtime", "per_second")


def texts(count: int = 23) -> list[dict[str, torch.Tensor]]:
    """Return token sequences with different numbers of masked labels."""
    rng = torch.Generator().manual_seed(1)
    found = []
    for number in range(count):
        ids = torch.randint(0, 32, (12,), generator=rng)
        labels = ids.clone()
        labels[: 1 + number % 7] = -100
        found.append({"input_ids": ids, "labels": labels})
    return found


def labeled() -> list[dict[str, Any]]:
    return [{"input_ids": text["input_ids"], "labels": number % 3} for number, text in enumerate(texts())]


def language_model(**more: Any) -> torch.nn.Module:
    torch.manual_seed(0)
    # Disable dropout, because reknit seeds it differently (per slot).
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    config = transformers.GPT2Config(
        vocab_size=32, n_positions=12, n_embd=16, n_layer=1, n_head=2, **no_dropout, **more
    )
    config.bos_token_id = config.eos_token_id = 0
    return transformers.GPT2LMHeadModel(config)


def classifier() -> torch.nn.Module:
    torch.manual_seed(0)
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "num_labels": 3}
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    return transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=32, **sizes, **no_dropout))


def adapted() -> torch.nn.Module:
    adapters = peft.LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["c_attn"], fan_in_fan_out=True)
    return peft.get_peft_model(language_model(), adapters)


class Plain(torch.nn.Module):
    """A model that does not accept `num_items_in_batch`."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 3)

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        logits = self.layer(x)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


def points() -> list[dict[str, Any]]:
    rng = torch.Generator().manual_seed(2)
    return [{"x": torch.randn(4, generator=rng), "labels": number % 3} for number in range(23)]


def trained(
    kind: type,
    directory: Path,
    model: torch.nn.Module,
    data: Any,
    *,
    parts: Any = None,
    resume: bool = False,
    **more: Any,
) -> Any:
    """Train and return a Trainer. With 23 samples, the last batch and the last step are smaller than the others."""
    defaults = {
        "output_dir": str(directory / kind.__module__),
        "per_device_train_batch_size": 3,
        "gradient_accumulation_steps": 4,
        "num_train_epochs": 2,
        "optim": "sgd",
        "learning_rate": 0.3,
        "logging_steps": 1,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
        "use_cpu": True,
        "dataloader_pin_memory": False,
    }
    args = TrainingArguments(**(defaults | more))
    trainer = kind(model=model, args=args, train_dataset=data, **(parts() if parts else {}))
    trainer.train(resume_from_checkpoint=resume)
    return trainer


def log_history(trainer: Any) -> list[dict[str, Any]]:
    return [{k: v for k, v in row.items() if not k.endswith(CLOCKS)} for row in trainer.state.log_history]


def compare(ours: Any, theirs: Any) -> None:
    tolerance = 1e-3 if ours.args.bf16 else 1e-6
    for (name, here), there in zip(ours.model.named_parameters(), theirs.model.parameters(), strict=True):
        torch.testing.assert_close(
            here, there, rtol=1e-4, atol=tolerance, msg=lambda text, name=name: f"{name}: {text}"
        )
    assert len(log_history(ours)) == len(log_history(theirs))
    for here, there in zip(log_history(ours), log_history(theirs), strict=True):
        assert here == pytest.approx(there, rel=max(1e-4, 10 * tolerance), abs=1e-6)
    assert ours.state.global_step == theirs.state.global_step


class MeanOfEach(transformers.Trainer):
    """A Trainer with a typical custom loss: the mean over the micro-batch, ignoring `num_items_in_batch`."""

    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **_: Any) -> Any:
        labels = inputs["labels"]
        logits = model(input_ids=inputs["input_ids"]).logits[:, :-1]
        loss = torch.nn.functional.cross_entropy(logits.transpose(1, 2), labels[:, 1:])
        return (loss, logits) if return_outputs else loss


class TwoLosses(transformers.Trainer):
    """A Trainer that backpropagates a second loss term itself."""

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        self.accelerator.backward(sum(p.square().sum() for p in model.parameters()) * 1e-3)
        return super().training_step(model, inputs, num_items_in_batch)


def summed(outputs: Any, labels: torch.Tensor, num_items_in_batch: Any = None) -> torch.Tensor:
    logits = outputs.logits[:, :-1].transpose(1, 2)
    return torch.nn.functional.cross_entropy(logits, labels[:, 1:], reduction="sum") / num_items_in_batch


CASES: dict[str, tuple[Callable[[], torch.nn.Module], Callable[[], Any], dict[str, Any]]] = {
    "tokens": (language_model, texts, {}),
    "in order": (language_model, texts, {"train_sampling_strategy": "sequential"}),
    "smoothed": (language_model, texts, {"label_smoothing_factor": 0.1}),
    "own function": (language_model, texts, {"parts": lambda: {"compute_loss_func": summed}}),
    "half": (language_model, texts, {"bf16": True}),
    "recomputed": (language_model, texts, {"gradient_checkpointing": True}),
    "adam": (language_model, texts, {"optim": "adamw_torch", "adam_epsilon": 1e-3, "learning_rate": 1e-3}),
    "steps": (language_model, texts, {"max_steps": 3, "warmup_steps": 2, "lr_scheduler_type": "cosine"}),
    "drop last": (language_model, texts, {"dataloader_drop_last": True, "num_train_epochs": 1.5}),
    "classes": (classifier, labeled, {}),
    "adapters": (adapted, texts, {}),
    "plain module": (Plain, points, {}),
}


@pytest.mark.parametrize("name", CASES)
def test_weights_and_logs_match_standard_trainer(name: str, tmp_path: Path) -> None:
    model, data, more = CASES[name]
    ours, theirs = (trained(kind, tmp_path, model(), data(), **more) for kind in (Trainer, transformers.Trainer))
    compare(ours, theirs)


@pytest.mark.parametrize(("kind", "model", "data"), [(MeanOfEach, language_model, texts), (TwoLosses, Plain, points)])
def test_custom_loss_matches_standard_trainer(kind: type, model: Any, data: Any, tmp_path: Path) -> None:
    in_ring = type(kind.__name__, (kind, Trainer), {"__module__": "ring"})
    ours, theirs = (trained(one, tmp_path, model(), data()) for one in (in_ring, kind))
    compare(ours, theirs)


def right(prediction: transformers.EvalPrediction) -> dict[str, float]:
    return {"right": float((prediction.predictions.argmax(-1) == prediction.label_ids).mean())}


def test_evaluation_checkpoints_the_best_model_and_early_stopping(tmp_path: Path) -> None:
    def parts(**more: Any) -> dict[str, Any]:
        return {"eval_dataset": points()[:7], "callbacks": [EarlyStoppingCallback(2)], **more}

    options = {
        "num_train_epochs": 30,
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
        "load_best_model_at_end": True,
        "save_total_limit": 2,
        "learning_rate": 3.0,
    }
    for metric, more in (("loss", {}), ("right", {"compute_metrics": right})):
        both = [
            trained(
                kind,
                tmp_path / metric,
                Plain(),
                points(),
                parts=functools.partial(parts, **more),
                metric_for_best_model=metric,
                **options,
            )
            for kind in (Trainer, transformers.Trainer)
        ]
        compare(*both)
        ours, theirs = both
        assert ours.state.global_step < 60, "training must stop early"
        assert ours.state.best_global_step == theirs.state.best_global_step
        assert ours.evaluate()[f"eval_{metric}"] == pytest.approx(theirs.evaluate()[f"eval_{metric}"], rel=1e-4)
        saved = [{one.name for one in Path(each.args.output_dir).iterdir()} for each in both]
        assert saved[0] == saved[1]


def test_training_resumes_from_trainer_checkpoint(tmp_path: Path) -> None:
    options = {"num_train_epochs": 3, "save_strategy": "steps", "save_steps": 3, "optim": "adamw_torch"}
    whole = trained(Trainer, tmp_path, language_model(), texts(), **options)
    for each in ("checkpoint-6", "checkpoint-3"):  # Below, the last checkpoint is truncated.
        assert (Path(whole.args.output_dir) / each).exists()
    (Path(whole.args.output_dir) / "checkpoint-6" / "trainer_state.json").write_text("{")
    again = trained(Trainer, tmp_path, language_model(), texts(), resume=True, **options)
    assert again.ring.generation == 1
    for here, there in zip(again.model.parameters(), whole.model.parameters(), strict=True):
        assert torch.equal(here, there)
    assert log_history(again)[:-1] == log_history(whole)[:-1]  # The last row summarizes a single call of `train`.


def test_private_transformers_apis_exist(tmp_path: Path) -> None:
    _compat.check_version()
    overridden = {
        name for name in vars(RingTraining) if re.match("_[a-z]", name) and hasattr(transformers.Trainer, name)
    }
    assert overridden == set(_compat.OVERRIDDEN_METHODS)
    trainer = trained(transformers.Trainer, tmp_path, Plain(), points())
    assert {*_compat.COUNTERS, "_tr_loss"} <= set(vars(trainer))


class Exports(TrainerCallback, ExportableState):
    def __init__(self) -> None:
        self.exported, self.lost, self.total = 0, 0, torch.zeros(())

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.exported, self.lost, self.total = self.exported + 1, self.lost + 1, self.total + 1

    def state(self) -> dict[str, Any]:
        return {"args": {}, "attributes": {"exported": self.exported}}

    def state_dict(self) -> dict[str, Any]:
        return {"total": self.total}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.total = state["total"]


class KeepsHistory(Trainer):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.history: list[Any] = []
        self.epoch = 0.0  # The base class assigns an attribute of this name too, but on `self.state`.

    def log(self, logs: Any, *args: Any) -> None:
        self.history.append(logs)
        self.epoch = self.state.epoch
        super().log(logs, *args)


def test_callback_state_is_saved_and_other_attributes_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(script_misuse, "_warned", set())
    callback = Exports()
    trainer = trained(KeepsHistory, tmp_path, Plain(), points(), parts=lambda: {"callbacks": [callback]})
    named = re.findall(r"\b(?:trainer|Exports)\.\w+", capsys.readouterr().err)
    assert named == ["Exports.lost", "trainer.epoch", "trainer.history"]

    tracked = trainer.ring._session.tracked.others
    state = tracked["progress"].state_dict()
    callback.on_step_end()
    tracked["progress"].load_state_dict(state)
    assert (callback.exported, float(callback.total), callback.lost) == (4, 4.0, 5)

    tracked["own"].load_state_dict({"Counts 2.steps": [3, [], False]})  # As an earlier version saved it.
    assert "Counts 2.steps" in capsys.readouterr().err


class Mixed(torch.nn.Module):
    """A model that divides only part of its loss by the number of items."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 3)

    def forward(self, x: torch.Tensor, labels: torch.Tensor, **more: Any) -> dict[str, torch.Tensor]:
        loss = torch.nn.functional.cross_entropy(self.layer(x), labels, reduction="sum")
        return {"loss": loss / more.get("num_items_in_batch", len(x)) + self.layer.weight.square().sum()}


class Substeps(TrainerCallback):
    def on_substep_end(self, *_: Any, **__: Any) -> None: ...


class StopsEpoch(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_epoch_stop = True


class CallsBackwardDirectly(Trainer):
    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        loss = self.compute_loss(model, inputs, num_items_in_batch=num_items_in_batch)
        loss.backward()
        return loss.detach()


class Stream(torch.utils.data.IterableDataset[Any]):
    def __iter__(self) -> Any:
        return iter(points())


@pytest.mark.parametrize(
    ("why", "kind", "model", "more"),
    [
        ("a part of the loss", Trainer, Mixed, {}),
        ("on_substep_end", Trainer, Plain, {"parts": lambda: {"callbacks": [Substeps()]}}),
        ("ended epoch 1", Trainer, Plain, {"parts": lambda: {"callbacks": [StopsEpoch()]}}),
        ("loss.backward", CallsBackwardDirectly, Plain, {}),
        ("auto_find_batch_size", Trainer, Plain, {"auto_find_batch_size": True}),
        ("IterableDataset", Trainer, Plain, {"data": Stream(), "max_steps": 2}),
    ],
)
def test_unsupported_feature_is_named_in_error(why: str, kind: type, model: Any, more: Any, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=why) as caught:
        trained(kind, tmp_path, model(), more.pop("data", points()), **more)
    assert "Restart mode supports" in caught.value.hint
