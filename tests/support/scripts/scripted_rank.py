"""A torchrun script that all-reduces in a loop and obeys commands from a test.

Each rank writes `started-<restart count>-<world
size>-<rank>.json`. It executes the file `command-<rank>` as Python code, and deletes it. All ranks
exit when the file `finish` exists.
"""

import json
import os
import sys
import time
from pathlib import Path

preloaded = "torch" in sys.modules

import numpy as np  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402


def long_evaluation():
    while not Path("evaluated").exists():
        time.sleep(0.02)


dist.init_process_group("gloo")
rank = dist.get_rank()
record = {
    "pid": os.getpid(),
    "preloaded": preloaded,
    "random": [torch.rand(1).item(), np.random.rand()],
}
draft = Path(f"draft-{os.getpid()}")
draft.write_text(json.dumps(record | {"environment": dict(os.environ)}))
draft.rename(
    f"started-{os.environ['TORCHELASTIC_RESTART_COUNT']}-{dist.get_world_size()}-{rank}.json"
)
finish = torch.zeros(1)
while not finish.item():
    if (command := Path(f"command-{rank}")).exists():
        code = command.read_text()
        command.unlink()
        exec(code)
    finish = torch.tensor([float(Path("finish").exists())])
    dist.all_reduce(finish)
    time.sleep(0.02)
dist.destroy_process_group()
