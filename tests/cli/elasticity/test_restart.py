"""`reknit run --restart`: scripts that are a group of torch.distributed's own, with real processes."""

import os
import signal
from pathlib import Path

import pytest

from support.agents import until
from support.launchers import Command, Place

SCRIPT = """
import os, sys, time
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict, StateDictOptions

assert dist.is_torchelastic_launched()
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
assert rank == int(os.environ["RANK"]) and os.environ["LOCAL_RANK"] == str(rank)
mesh = dist.init_device_mesh("cpu", (size,))
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Linear(6, 1))
fully_shard(model, mesh=mesh)
whole = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
step = 0
if os.path.exists("snapshot.pt"):
    saved = torch.load("snapshot.pt")
    set_model_state_dict(model, saved["model"], options=whole)
    step = saved["step"]
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while not os.path.exists("end") or step % 5:
    model(torch.ones(2, 6)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    if rank == 0:
        torch.save({"model": state, "step": step}, "draft.pt")
        os.replace("draft.pt", "snapshot.pt")
    with open(f"steps.{rank}", "a") as file:
        print(os.environ["TORCHELASTIC_RESTART_COUNT"], os.getpid(), os.getppid(), size, step, file=file)
    end = torch.tensor(float(os.path.exists("end")))
    dist.all_reduce(end)
    if end:
        break
    time.sleep(0.01)
dist.destroy_process_group()
"""


def newest(folder: Path, rank: int) -> list[int]:
    """Round, pid, the launcher's pid, size of the group and step, as a rank has noted them last."""
    file = folder / f"steps.{rank}"
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [int(word) for word in lines[-1].split()] if lines else []


def trains(folder: Path, size: int, after: int = -1) -> list[list[int]]:
    """Wait until so many train together, in a round after this one."""

    def there() -> list[list[int]] | None:
        told = [newest(folder, rank) for rank in range(size)]
        same = all(told) and len({one[0] for one in told}) == 1
        return told if same and all(one[0] > after and one[3] == size for one in told) else None

    return until(there, f"{size} train after round {after}", 60.0)


def begin(place: Place, text: str, *flags: str) -> Command:
    script = place.script("sharded.py", text)
    env = place.env | {"OMP_NUM_THREADS": "1"}
    return place.start("run", "--job", "g", "--restart", *flags, str(script), env=env)


def test_a_sharded_model_survives_kills(place: Place) -> None:
    run = begin(place, SCRIPT, "--nproc-per-node", "2")
    first = trains(place.folder, 2)
    assert first[0][0] == 0

    os.kill(first[1][1], signal.SIGKILL)  # the script
    second = trains(place.folder, 2, after=0)
    assert second[0][4] > first[0][4]

    parent = int(Path(f"/proc/{second[0][2]}/stat").read_text().rsplit(")", 1)[1].split()[1])
    os.kill(parent, signal.SIGKILL)  # its worker
    third = trains(place.folder, 2, after=second[0][0])
    assert third[0][4] > second[0][4]

    told = place.json("status", "--job", "g")
    assert told["restart"]
    assert "no-progress" not in {alert["alert"] for alert in told["alerts"]}
    refused = place.call("ledger", "verify", "--job", "g", code=None)
    assert refused.process.returncode == 2
    assert "nothing is known of the samples" in refused.shown

    place.open("end")
    assert run.wait() == 0, run.shown
    assert "completed: g" in run.shown


@pytest.mark.slow
def test_a_script_that_always_fails_ends_the_run_with_its_reason(place: Place) -> None:
    text = "import os, time\nif os.environ['RANK'] == '1': raise ValueError('no such thing')\ntime.sleep(100)"
    run = begin(place, text, "--nproc-per-node", "2", "--max-restarts", "1")
    assert run.wait(100.0) == 1
    assert "root cause: worker" in run.shown
    assert "no such thing" in run.shown


def test_a_script_for_the_ring_is_refused(place: Place) -> None:
    run = begin(place, "import reknit\nwith reknit.join(): pass", "--max-restarts", "0")
    assert run.wait(100.0) == 1
    assert "start this script without --restart" in run.shown
