"""Sums numbers in a subgroup, on a side stream.

It has the options of `gpu_common.py`. After `link`, only rank 0 times out. With `catch`, all ranks do, and ignore it.
"""

import contextlib
import datetime
import types
from pathlib import Path

import torch
import torch.distributed as dist
from gpu_common import LOCAL_RANK, RANK, WITH_REKNIT, busy, fault, option, report

TIMEOUT = datetime.timedelta(seconds=3)
is_first_attempt = not any(Path().glob("fault-*"))
torch.cuda.set_device(LOCAL_RANK)
dist.init_process_group("nccl")
group = dist.new_group()
stream = torch.cuda.Stream()
state = types.SimpleNamespace(loop=iter, total=torch.zeros(4, device="cuda"))
if WITH_REKNIT:
    import reknit

    state = reknit.State(total=state.total, snapshot_every=2)

for step in state.loop(range(8)):
    fault(step)
    fails = is_first_attempt and str(step) == option("link")
    if fails and (RANK == 0 or option("catch")):
        group.set_timeout(TIMEOUT)
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        busy(0.1)
        term = torch.full((4,), step + 1.0, device="cuda")
        with contextlib.suppress(dist.DistBackendError if option("catch") else ()):
            dist.all_reduce(term, group=group, async_op=True).wait()
        state.total += term
    torch.cuda.current_stream().wait_stream(stream)

torch.cuda.synchronize()
report("RESULT", state.total.tolist())
dist.destroy_process_group()
