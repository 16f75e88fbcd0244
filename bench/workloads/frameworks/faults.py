"""Logs the steps of a training script, kills ranks at planned steps, and records the result.

`OUT` is the directory for the records. `KILL_AT` lists the steps after which a rank is killed, each
only once. Importing this module records the time, so scripts import it after their framework.
"""

import hashlib
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

_IS_TIME_SLICED = bool(os.environ.get("TIME_SLICED"))


def step_done(step: int) -> None:
    """Record that an optimizer step has ended. The first step is number 1."""
    out, rank = _out(), int(os.environ.get("RANK", "0"))
    if rank == 0:
        with (out / "steps").open("a") as log:
            print(step, time.time(), file=log)
    if _IS_TIME_SLICED:
        leave_cpu_to_standbys()
    kills = [int(word) for word in os.environ.get("KILL_AT", "").split(",") if word]
    if step in kills and rank == kills.index(step) % int(os.environ["WORLD_SIZE"]):
        marker = out / f"killed-{step}"
        if not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def finish(tensors: Iterable[torch.Tensor]) -> None:
    """Write a digest of this rank's tensors to `result-RANK`, and wait for the other ranks."""
    digest = hashlib.sha256()
    for tensor in tensors:
        local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
        assert local.isfinite().all()
        digest.update(
            local.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes()
        )
    (_out() / f"result-{os.environ.get('RANK', '0')}").write_text(digest.hexdigest()[:16])
    if dist.is_initialized():
        dist.barrier()


def _out() -> Path:
    out = Path(os.environ["OUT"])
    out.mkdir(parents=True, exist_ok=True)
    return out


if os.environ.get("RANK") == "0":
    with (_out() / "starts").open("a") as starts:
        print(time.time(), file=starts)
if _IS_TIME_SLICED:
    from paused_clock import exclude_pauses_from_clock
    from warmup import leave_cpu_to_standbys

    exclude_pauses_from_clock()
