"""`each_alone.py SCRIPT FOLDER KIND…`: as `steer_alone`, for many kinds with one import of torch.

Each leaves what it has said in `FOLDER/KIND.log`.
"""

import contextlib
import multiprocessing
import sys

import torch._dynamo
import torch.distributed.fsdp  # noqa: F401 - each kind would import both

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.run_script import run


def alone(script, folder, kind):
    sys.argv = [script, kind, "2", folder]
    with open(f"{folder}/{kind}.log", "w") as log, contextlib.redirect_stdout(log), contextlib.redirect_stderr(log):
        try:
            run(script)
            print("ENDED")
        except UsageError as error:
            print(f"REFUSED {error}; hint: {error.hint}")


for kind in sys.argv[3:]:
    child = multiprocessing.get_context("fork").Process(target=alone, args=(*sys.argv[1:3], kind))
    child.start()
    child.join(60)
    child.kill()
