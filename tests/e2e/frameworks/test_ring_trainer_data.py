"""A Trainer with changing data has the weights of plain `python`, also after its worker dies."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.sandbox import Sandbox
from support.ring_trainer import Training

TRAINING = """
import json, os, pathlib, signal

OUT = os.environ["OUT"]


class Kill(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        mark = pathlib.Path(f"{OUT}.killed")
        if state.global_step == 13 and "KILLS" in os.environ and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)


case = build(os.environ["FEATURES"], OUT, **json.loads(os.environ["ARGUMENTS"]))
case.trainer.add_callback(Kill())
case.trainer.train()
result = {
    "weights": case.trainer.model.weight.tolist(),
    "epochs": [entry["epoch"] for entry in case.trainer.state.log_history],
    "calls": case.collator.calls,
}
pathlib.Path(OUT, "result.json").write_text(json.dumps(result))
"""
SOURCE = (Path(__file__).parents[2] / "support/trainer_data.py").read_text() + TRAINING


@pytest.mark.parametrize(("name", "processes"), [("mixture", 0), ("curriculum", 0), ("skip", 2)])
def test_replacement_continues_with_the_data_of_python(
    sandbox: Sandbox, name: str, processes: int
) -> None:
    arguments = {"dataloader_num_workers": processes}
    expected = Training(sandbox, "python", name, arguments, SOURCE).run_with_python()
    training = Training(sandbox, "ring", name, arguments, SOURCE, KILLS="1")
    training.run(1, "--slots", "3")
    assert Path(f"{training.directory}.killed").exists()
    assert training.result == expected.result
