"""Runs torchrun so that it forks its ranks, which then inherit the imports of torch."""
import gc, sys

gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
import torch._dynamo
from torch.distributed.elastic.multiprocessing.api import MultiprocessContext
from torch.distributed.run import main

has_all_return_values = MultiprocessContext._is_done


def is_done(context):
    # torchrun waits for a return value, which a rank does not send if it exits with status 0.
    for rank, process in enumerate(context._pc.processes):
        if process.exitcode == 0:
            context._return_values.setdefault(rank, None)
    return has_all_return_values(context)


MultiprocessContext._is_done = is_done
gc.freeze()
gc.enable()
main(["--start-method=fork", "--run-path", *sys.argv[1:]])
