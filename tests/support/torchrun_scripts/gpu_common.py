"""The options, faults, model and reports that the scripts of the GPU tests share.

Options are the script's arguments, as `name` or `name=value`. Each key of `FAULTS` is an option that lists steps,
which count from 0. For example, `kill=5,9` kills rank 1 once in step 5 and once in step 9.

    plain            Omit the lines that use reknit.
    victim=RANK      Inject the faults into this rank instead of rank 1.
    seconds=S        End `hang` and `gpu_hang` after this time.
    fault_after=FILE Wait for this file before a fault.
    fault_timeout=S  Shorten the process group's timeout in the step of a fault, so that a slow start cannot exceed it.
    error_handling=A,B
                     Set TORCH_NCCL_ASYNC_ERROR_HANDLING to A until the first fault, to B until the second, and so on.
    width=N, layers=N
                     Change the model.
"""

import datetime
import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import shared_gpu  # This import can change LOCAL_RANK.
import torch
import torch.distributed as dist
from torch import nn

OPTIONS = {name: value or "1" for name, _, value in (word.partition("=") for word in sys.argv[1:])}
option = OPTIONS.get
RANK = int(os.environ.get("RANK", 0))
LOCAL_RANK = int(os.environ.get("LOCAL_RANK", 0))
IS_VICTIM = RANK == int(option("victim", 1))
if "IS_BROKEN" in os.environ:  # The faults belong to a node instead of a rank.
    IS_VICTIM = os.environ["IS_BROKEN"] == "True"
WITH_REKNIT = "plain" not in OPTIONS
EMULATOR = sys.modules.get("cuda_emulator")
CYCLES_PER_SECOND = 1.7e9  # This is a typical clock rate of a GPU.


def report(kind, value=None):
    """Print a value for `gpu_jobs.reports`. A single write keeps the lines of different ranks apart."""
    os.write(1, f"rank {RANK}: {kind} {json.dumps(value)}\n".encode())


def busy(seconds):
    """Launch a kernel that occupies the current stream."""
    if EMULATOR:
        EMULATOR.busy(seconds)
    else:
        torch.cuda._sleep(int(seconds * CYCLES_PER_SECOND))


def fail_kernel():
    """Trigger a device-side assertion, which a later CUDA call reports."""
    torch.zeros(1, device="cuda")[torch.full((1,), 9, device="cuda")]


def fail_link():
    torch.cuda.synchronize()  # The collectives of earlier steps must succeed.
    EMULATOR.disconnect()


def fail_in_watchdog():
    """Let NCCL's watchdog find an ECC error before the script does."""
    busy(1000)
    dist.all_reduce(torch.zeros(1, device="cuda"), async_op=True)
    EMULATOR.fail()
    time.sleep(1000)


def lose_gpu():
    Path(f"nvml-error-{os.environ['CUDA_VISIBLE_DEVICES']}").write_text("15")  # NVML_ERROR_GPU_IS_LOST
    busy(1000)


FAULTS = {
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hang": lambda: time.sleep(float(option("seconds", 1000))),
    "gpu_hang": lambda: busy(float(option("seconds", 1000))),
    "cuda_error": fail_kernel,
    "oom": lambda: torch.empty(1 << 40, device="cuda"),
    # A test that uses the following faults must be marked `emulated`.
    "link": fail_link,
    "ecc": lambda: EMULATOR.fail(),
    "ecc_abort": fail_in_watchdog,
    "lost": lose_gpu,
}
_injected = {marker.name for marker in Path().glob("fault-*")}
if option("error_handling"):
    _modes = option("error_handling").split(",")
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = _modes[len(_injected) % len(_modes)]


def fault(step):
    """Inject the faults of this step that no earlier attempt has injected. Every rank calls this function."""
    for name, inject in FAULTS.items():
        marker = f"fault-{name}-{step}"
        if str(step) not in option(name, "").split(",") or marker in _injected:
            continue
        _injected.add(marker)
        if option("fault_timeout"):
            dist.group.WORLD.set_timeout(datetime.timedelta(seconds=float(option("fault_timeout"))))
        if IS_VICTIM:
            while not Path(option("fault_after", ".")).exists():
                time.sleep(0.05)
            Path(marker).touch()
            report("FAULT", f"{name}-{step}")
            inject()


def cost(device=None):
    """Return the peak of the device memory in bytes, and the counters of the emulator if it is in use."""
    counters = EMULATOR.counters() if EMULATOR else {}
    return {"peak": torch.cuda.max_memory_allocated(device), **counters}


def result(model):
    """Report a hash of the model's weights and buffers."""
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        if hasattr(tensor, "full_tensor"):
            tensor = tensor.cuda().full_tensor()
        assert tensor.isfinite().all()
        digest.update(tensor.cpu().double().numpy().tobytes())
    report("RESULT", digest.hexdigest()[:16])


def dataset(size):
    generator = torch.Generator().manual_seed(0)
    return torch.utils.data.TensorDataset(torch.randn(size, 16, generator=generator), torch.arange(size) % 4)


def network():
    torch.manual_seed(0)
    width = int(option("width", 32))
    hidden = [nn.Linear(width, width) for _ in range(int(option("layers", 1)))]
    return nn.Sequential(nn.Linear(16, width), nn.LayerNorm(width), nn.ReLU(), nn.Dropout(0.1), *hidden, nn.Linear(width, 4))
