"""An experiment with each kind of input, which a test edits between its commands."""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.sandbox import Command, Sandbox, until_or_exit

SECRET = "6f1c0d7be2a94853b7d0c9e4f15a28d36f1c0d7be2a94853b7d0c9e4f15a28d3"
SCRIPT = """
import json, os, pathlib, shutil, sys, time
import reknit, torch
import helper

config = json.loads(pathlib.Path(sys.argv[1]).read_text())
with open(sys.argv[2].removeprefix("--log="), "a") as log:
    print("started at", time.time(), file=log)
if os.getenv("CLEANS") and os.getenv("RANK", "0") == "0":
    shutil.rmtree("out", ignore_errors=True)
    os.mkdir("out")

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.rows = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
        self.rows[32:] += float(pathlib.Path("data").read_text())
    def __len__(self):
        return len(self.rows)
    def __getitem__(self, index):
        return self.rows[index] + torch.randn(4) / 10

torch.manual_seed(int(pathlib.Path("base").read_text()))
base = torch.nn.Linear(4, 4).requires_grad_(False)
model = torch.nn.Sequential(base, torch.nn.Linear(4, 1))  # Its head has no seed of its own.
torch.nn.init.ones_(model[1].weight), torch.nn.init.ones_(model[1].bias)
torch.manual_seed(0)
optimizer = torch.optim.SGD(model[1].parameters(), lr=0.001)
epochs, end = int(os.environ["EPOCHS"]), int(os.getenv("BREAK_AFTER", 0))

def loss(rows):
    time.sleep(0.01)
    return model(rows).square().mean() * config["scale"] * helper.SCALE * 1.0

if os.environ["MODE"] == "ring":
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
        for step in ring.steps(Rows(), micro_batch=4, slots=2, epochs=epochs, seed=0):
            for rows in step:
                step.backward(loss(rows))
            optimizer.step()
            print("step", step.index, flush=True)
else:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    data = Rows()
    sampler = torch.utils.data.DistributedSampler(data)
    loader = torch.utils.data.DataLoader(data, batch_size=8, sampler=sampler)
    state = reknit.State(model=model, optimizer=optimizer, step=0)
    for epoch in state.loop(range(epochs)):
        for rows in state.loop(loader):
            loss(rows).backward()
            optimizer.step()
            optimizer.zero_grad()
            print("step", state.step, flush=True)
            state.step += 1
        if epoch + 1 == end:
            break
os.makedirs("out", exist_ok=True)
pathlib.Path("out/result").write_text(str(time.time()))
"""
FILES = {
    "train.py": SCRIPT,
    "helper.py": "SCALE = 1.0\n",
    "config.json": '{"scale": 1.0, "name": "a"}',
    "other.json": '{"scale": 1.0, "name": "a"}',
    "base": "0",
    "data": "0",
    "train.log": "An earlier experiment has left this file.\n",
}
# For each kind of input: its file, the edit, and how a message names it.
EDITS = {
    "script": ("train.py", ("SCALE * 1.0", "SCALE * 2.0"), "train.py"),
    "module": ("helper.py", ("1.0", "2.0"), "helper.py"),
    "file": ("config.json", ("1.0", "2.0"), "a different version of config.json"),
    "weights": ("base", ("0", "1"), "a different base model"),
    "data": ("data", ("0", "1"), "a different dataset"),
    "arguments": ("", ("", ""), "argument"),
}
CODE = ("script", "module")
OTHER = ("arguments", "file", "weights", "data")
_STEP = re.compile(r"(?:^|[\]|] ?)step (\d+)$", re.MULTILINE)


def steps_of(command: Command) -> list[int]:
    return [int(number) for number in _STEP.findall(command.shown)]


class Experiment:
    """Starts nodes with one command. With `may_be_late`, they meet in the checkpoint directory."""

    def __init__(self, sandbox: Sandbox, mode: str, *, may_be_late: bool) -> None:
        self.sandbox = sandbox
        self.flags = ["--job", "demo", "--checkpoint-dir", str(sandbox.directory / "runs")]
        self.flags += ["--ring"] if mode == "ring" else []
        self.variables = {"MODE": mode, "EPOCHS": "2", "OMP_NUM_THREADS": "1"}
        self.config = "config.json"
        self._may_be_late = may_be_late
        self._nodes = 0
        for name, text in FILES.items():
            sandbox.script(name, text)

    def start(self, *flags: str, **options) -> Command:
        variables = dict(self.variables)
        if self._may_be_late:  # Each command runs on a new machine.
            self._nodes += 1
            node = f"n{self._nodes}"
            variables |= {"REKNIT_SECRET": SECRET, "REKNIT_HOME": f"{self.sandbox.home}-{node}"}
            flags += ("--nnodes", "1:4", "--local-addr", "127.0.0.1", "--node", node)
            flags += ("--last-call", "0")
        script = "train.py", self.config, "--log=train.log"
        return self.sandbox.start(
            "run", *self.flags, *flags, *script, variables=variables, **options
        )

    def run(self, *flags: str, code: int = 0, **options) -> Command:
        command = self.start(*flags, **options)
        assert command.wait() == code, command.shown
        return command

    def train(self, *flags: str, **options) -> Command:
        """Start a node of an endless job, and wait until it trains."""
        self.variables["EPOCHS"] = "100000"
        command = self.start(*flags, **options)
        until_or_exit([command], lambda: len(set(steps_of(command))) > 5, "six steps")
        return command

    def train_and_stop(self, *flags: str, **options) -> Command:
        command = self.train(*flags, **options)
        command.signal(signal.SIGTERM)
        assert command.wait() == 128 + signal.SIGTERM, command.shown
        return command

    def edit(self, kind: str) -> str:
        """Change one input, and return the words with which reknit must name it."""
        name, (old, new), words = EDITS[kind]
        if name:
            self.sandbox.script(name, FILES[name].replace(old, new))
        else:
            self.config = "other.json"
        return words

    @contextmanager
    def edited(self, kind: str) -> Iterator[str]:
        name, config = EDITS[kind][0] or "train.py", self.config
        before = (self.sandbox.directory / name).read_text()
        yield self.edit(kind)
        self.sandbox.script(name, before)
        self.config = config

    def copy(self) -> Path:
        """Return another checkout, which later edits do not affect."""
        other = self.sandbox.directory / "other"
        other.mkdir()
        for name in FILES:
            shutil.copy(self.sandbox.directory / name, other)
        return other

    def reformat(self) -> None:
        """Make the edits that change no input."""
        self.sandbox.script(
            "train.py", "# A comment.\n" + SCRIPT.replace('"', "'").replace("\n", "\r\n")
        )
        self.sandbox.script("helper.py", "SCALE = (\n    1.0  # Another one.\n)\n")
        self.sandbox.script("config.json", '{\n  "name": "a",\n  "scale": 1.0\n}\n')
