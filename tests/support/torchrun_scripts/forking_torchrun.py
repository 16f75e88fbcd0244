"""Runs torchrun so that it forks its ranks, which then inherit the imports of torch."""
import gc, runpy, sys

gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
import torch._dynamo
from torch.distributed.elastic.multiprocessing.api import MultiprocessContext
from torch.distributed import run

has_all_return_values = MultiprocessContext._is_done
script_variables = {}


def is_done(context):
    # torchrun waits for a return value, which a rank does not send if it exits with status 0.
    for rank, process in enumerate(context._pc.processes):
        if process.exitcode == 0:
            context._return_values.setdefault(rank, None)
    return has_all_return_values(context)


def run_script_path(*argv):
    # runpy would free the DDP model immediately. Its destructor joins gloo's threads with the GIL held, which deadlocks
    # if a thread still needs the GIL to release the last all-reduce.
    sys.argv = list(argv)
    script_variables.update(runpy.run_path(argv[0], run_name="__main__"))


MultiprocessContext._is_done = is_done
run.run_script_path = run_script_path
gc.freeze()
gc.enable()


def main(arguments):
    run.main(["--start-method=fork", "--run-path", *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
