"""Only the files that a script reads, and never writes, are its inputs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import os, pathlib, pickle, sys
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.job.run.inputs import Inputs
from reknit.worker.process import input_record
from reknit.worker.process.script_runner import WorkerSpec

context = WorkerContext(
    endpoint=Endpoint(url=""), job="j", run="r", node="n", worker="w", incarnation=1,
    checkpoint_dir=os.getcwd(), is_named=True,
)
recorder = input_record.start(context, WorkerSpec("w", "", "x.py", (), False, 1), sys.argv[1:])
import torch
pathlib.Path("created").write_text("x")
for name in "config", "history", "replaced", "head.pt", "created", os.path.abspath("other"):
    pathlib.Path(name).read_bytes()
open("log", "a").close()
pathlib.Path("generated.json").write_text("{}")
for name in "base.yaml", "generated.json", ".cache/info.json", "unnamed":
    pathlib.Path(name).read_bytes()
import runpy
runpy.run_path("options.py")
assert list(recorder.read_code()["modules"]) == ["options.py"]
recorder.create(Inputs(files=recorder.read_files()))
print(*sorted(recorder.load("r").files))

# The first step has started.
pathlib.Path("history").write_text("y")
os.replace("created", "replaced")
pickle.loads(pickle.dumps(torch.save))({}, "head.pt")  # As a pool of processes would.
compiled = torch.compile(lambda x: (print(end=""), x + id(x) * 0)[1], backend="eager")
assert compiled(torch.ones(1)) == 1
recorder.finish()
print(*sorted(recorder.load("r").files))
"""


def test_files_that_the_script_writes_or_ignores_are_no_inputs(tmp_path: Path) -> None:
    for name in (
        "config",
        "other",
        "history",
        "replaced",
        "log",
        "unread",
        "unnamed",
        "base.yaml",
        ".cache/info.json",
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x")
    (tmp_path / "options.py").write_text("rate = 1")
    (tmp_path / "head.pt").write_bytes(b"PK\x03\x04")
    args = ["config", "--a=other", "history", "replaced", "head.pt", "log", "unread", "created"]
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM, *args], cwd=tmp_path, text=True
    )
    assert output.splitlines() == [
        "base.yaml config head.pt history other replaced",
        "base.yaml config other",
    ]
