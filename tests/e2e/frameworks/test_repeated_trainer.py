"""A Trainer whose command is repeated, although its setup empties or renames `output_dir`."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from harness.sandbox import Sandbox

SCRIPT = """
import json, os, pathlib, shutil, signal, sys, time
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(int(os.getenv("BASE", 0)))
        self.base = torch.nn.Linear(4, 4).requires_grad_(False)
        self.head = torch.nn.Linear(4, 1)
    def forward(self, x, labels):
        return {"loss": (self.head(self.base(x))[:, 0] - labels).square().mean()}

class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        marker = pathlib.Path(f"fault-{state.global_step}")
        if marker.exists():
            is_kill = marker.read_text() == "kill"
            marker.unlink()
            if is_kill:
                os.kill(os.getpid(), signal.SIGKILL)
            print("waiting for the stop", flush=True)
            while not os.path.exists("stopping"):
                time.sleep(0.01)

history = pathlib.Path(sys.argv[2])
history.write_text(json.dumps([*json.loads(history.read_text()), time.time()]))
args = TrainingArguments(
    sys.argv[1].format(time=time.time_ns()), per_device_train_batch_size=2, max_steps=30,
    learning_rate=0.01, save_steps=5, eval_strategy="steps", eval_steps=5, report_to="none",
    load_best_model_at_end=True, greater_is_better=True, disable_tqdm=True, use_cpu=True,
)
if args.should_save:
    shutil.rmtree(args.output_dir, ignore_errors=True)
    os.makedirs(args.output_dir)
    pathlib.Path(args.output_dir, "base.txt").write_text(os.getenv("BASE", "0"))
rows = torch.randn(64, 4, generator=torch.Generator().manual_seed(0)) + int(os.getenv("DATA", 0))
data = [{"x": x, "labels": x.sum()} for x in rows]
trainer = Trainer(Model(), args, train_dataset=data, eval_dataset=data[:8], callbacks=[Faults()])
trainer.train()
trainer.save_model(sys.argv[3])
"""
modes = pytest.mark.parametrize("mode", [[], ["--ring"]], ids=["restart", "ring"])


def files_of(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def prepare(sandbox: Sandbox, mode: list[str], output_dir: str) -> list[str]:
    """Train with plain `python`, stop a job after step 12, and return the job's command."""
    sandbox.script("train.py", SCRIPT)
    sandbox.script("history.json", "[]")
    plain = sandbox.spawn([sys.executable, "train.py", "plain-out", "history.json", "plain"])
    assert plain.wait() == 0, plain.shown
    flags = ["--attach", "--job", "demo", *(mode or ["--snapshot-every", "1"])]
    command = ["run", *flags, "train.py", output_dir, "history.json", "result"]
    sandbox.script("fault-12", "stop")
    first = sandbox.start(*command)
    first.until("waiting for the stop")
    first.signal(signal.SIGTERM)
    first.until("SIGTERM")
    sandbox.open("stopping")
    assert first.wait() == 128 + signal.SIGTERM, first.shown
    return command


def assert_result_is_that_of_python(sandbox: Sandbox) -> None:
    ours, theirs = (sandbox.directory / name / "model.safetensors" for name in ("result", "plain"))
    assert ours.read_bytes() == theirs.read_bytes()
    assert not list(sandbox.directory.glob(".out*"))


@modes
def test_setup_that_empties_output_dir_loses_nothing(sandbox: Sandbox, mode: list[str]) -> None:
    """The best checkpoint is the first one, so each repeated setup deletes it."""
    command = prepare(sandbox, mode, "out")
    before = files_of(sandbox.directory / "out")
    for variable, words in ("BASE", "different base model"), ("DATA", "different dataset"):
        assert words in sandbox.call(*command, code=1, variables={variable: "1"}).shown
        assert files_of(sandbox.directory / "out") == before
    sandbox.script("fault-27", "kill")
    sandbox.call(*command)
    assert_result_is_that_of_python(sandbox)


@modes
def test_time_in_output_dir_is_no_change(sandbox: Sandbox, mode: list[str]) -> None:
    command = prepare(sandbox, mode, "out-{time}")
    assert "resuming " in sandbox.call(*command).shown
    assert_result_is_that_of_python(sandbox)
