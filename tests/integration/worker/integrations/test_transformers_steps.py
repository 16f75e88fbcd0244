"""The point at which the integration counts a step of a real `Trainer`."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch


class Regression(torch.nn.Linear):
    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": super().forward(inputs).square().mean()}


def test_step_is_counted_after_its_log_evaluation_and_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A resume from an earlier snapshot of the step would omit an interrupted save."""
    import transformers  # The import takes seconds, which the collection must not spend.

    from reknit.worker.integrations.transformers import training

    events = []

    class Observer(transformers.TrainerCallback):
        def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
            if "loss" in logs:
                events.append("log")

        def on_evaluate(self, *_: Any, **__: Any) -> None:
            events.append("evaluate")

        def on_save(self, *_: Any, **__: Any) -> None:
            events.append("save")

    # Only a job can provide the loops.
    handle = mock.Mock(declared_items={})
    handle.batch_planner.apply.return_value = 1
    loops = handle.start.return_value
    loops.restore_counters.return_value = False
    loops.open_batches.side_effect = lambda loader, **_: iter(loader)
    loops.step_completed.side_effect = lambda **_: events.append("count")
    monkeypatch.setattr(training, "TrainerHandle", lambda *_, **__: handle)

    args = transformers.TrainingArguments(
        str(tmp_path),
        use_cpu=True,
        report_to="none",
        max_steps=2,
        logging_steps=1,
        eval_strategy="steps",
        save_steps=1,
    )
    data = [{"inputs": torch.ones(1)}] * 16
    trainer = transformers.Trainer(
        Regression(1, 1), args, train_dataset=data, eval_dataset=data, callbacks=[Observer]
    )
    training.attach(trainer)
    trainer.train()

    assert events == ["log", "evaluate", "save", "count", "log", "evaluate", "save"]
    loops.finish.assert_called_once_with(has_uncounted_step=True)
