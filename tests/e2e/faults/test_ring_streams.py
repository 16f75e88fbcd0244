"""A stream without a saved state, which a worker must reread to take over a peer's slot."""

from __future__ import annotations

import re

import pytest

from harness.sandbox import Sandbox

# One reader hangs at sample 60. Rereading up to there then takes twice as long as `--stuck-after`.
SCRIPT = """
import pathlib, sys, time
import reknit, torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

class Stream(IterableDataset):
    def __iter__(self):
        info, hung = get_worker_info(), pathlib.Path("hung")
        for offset in range(64):
            if hung.exists():
                time.sleep(0.1)
            elif (info.id, offset) == (2, 60):
                hung.touch()
                time.sleep(3600)
            yield torch.tensor([offset + info.id / info.num_workers])

model = torch.nn.Linear(1, 1)
loader = DataLoader(Stream(), batch_size=2, num_workers=int(sys.argv[1]))
with reknit.join(reknit.State(model=model)) as ring:
    for step in ring.steps(loader, slots=3):
        for batch in step:
            step.backward(model(batch).mean())
"""


@pytest.mark.parametrize("processes", ["0", "1"])
def test_hung_reader_is_evicted_but_rereading_peer_is_not(sandbox: Sandbox, processes: str) -> None:
    sandbox.script("s.py", SCRIPT)
    flags = ("--ring", "--nproc-per-node", "3", "--stuck-after", "3")
    run = sandbox.call("run", *flags, "s.py", processes)
    assert len(set(re.findall(r"([\w-]+) died: stuck", run.shown))) == 1
    assert run.shown.count("the stream cannot be resumed exactly") == 1
