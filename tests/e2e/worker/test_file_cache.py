"""A job that reads its samples from remote storage with `reknit.open`."""

from __future__ import annotations

from pathlib import Path

import torch

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.local_job import LocalJob
from support.runs.step_notes import SCRIPT, STEPS_PER_EPOCH
from support.servers.file_source import Source

DATA = "data = TensorDataset(torch.randn(499, 16), torch.randint(0, 4, (499,)))"
REMOTE = '''

class Remote(torch.utils.data.Dataset):
    """The same samples, each in a separate file."""

    def __len__(self):
        return 499

    def __getitem__(self, i):
        has_trained = any(path.stat().st_size for path in directory.glob("*.jsonl"))
        if not has_trained:
            (directory / f"{i}.pt.early").touch()
        with reknit.open(f"{os.environ['SOURCE']}/{i}.pt") as file:
            return torch.load(file)


data = Remote()
'''


def test_files_of_lost_node_are_read_from_other_nodes(sandbox: Sandbox, tmp_path: Path) -> None:
    folder = tmp_path / "samples"
    folder.mkdir()
    torch.manual_seed(0)
    x, y = torch.randn(499, 16), torch.randint(0, 4, (499,))
    for i in range(499):
        torch.save((x[i].clone(), y[i].clone()), folder / f"{i}.pt")
    source = Source(folder)
    try:
        assert DATA in SCRIPT
        job = LocalJob(sandbox, "remote", script=SCRIPT.replace(DATA, DATA + REMOTE))
        job.up()
        for name in "ab":
            env = {"SOURCE": source.url, "REKNIT_DATA_DIR": str(tmp_path / f"disk-{name}")}
            job.start_node(name, "--ring", "--nnodes", "1:2", "--last-call", "60", env=env)
        job.wait_until_training({"a-0", "b-0"})
        until(lambda: max(s.step for s in job.steps()) > 2 * STEPS_PER_EPOCH, "two epochs", TIMEOUT)
        assert len(source.reads) == 499
        reads_before = source.reads.copy()
        job.kill_node("b")
        killed_at = max(s.step for s in job.steps())
        until(
            lambda: max(s.step for s in job.steps()) > killed_at + 3 * STEPS_PER_EPOCH,
            "three more epochs",
            TIMEOUT,
        )
        # Before the ring has formed, a worker knows no peer that could store a second copy.
        early = {path.stem for path in job.directory.glob("*.early")}
        assert len(early) < len(source.reads) / 2
        repeated = set(source.reads - reads_before)
        assert repeated <= early, "files were read from the source again"
        job.stop()
        job.check()
    finally:
        source.close()
