"""Runs several scripts in one job, so that each rank imports torch and the frameworks only once.

The argument is a JSON object that maps a name to a script's path and its environment variables. Each script runs in
the directory of that name, where `stdout-RANK` receives its output. The scripts share the first script's process group,
because a second group would read the first one's addresses from the launcher's store.
"""
import atexit, contextlib, json, os, runpy, sys
from pathlib import Path
from unittest import mock
import shared_gpu  # The environment is restored after each script.
import torch.distributed as dist

def init_once(*args, init=dist.init_process_group, **kwargs):
    if not dist.is_initialized():
        init(*args, **kwargs)

@atexit.register  # It runs after the exit handlers that the scripts register.
def skip_finalization():
    """gloo's threads can outlive the group. If one releases a tensor while Python finalizes, torch aborts."""
    if has_finished:
        os._exit(0)

has_finished = False
root, outputs = Path.cwd(), []  # The outputs stay open, because logging handlers keep references to them.
with mock.patch.multiple(dist, init_process_group=init_once, destroy_process_group=lambda *_: None):
    for name, (script, variables) in json.loads(sys.argv[1]).items():
        (root / name).mkdir(exist_ok=True)
        outputs.append(open(root / name / f"stdout-{os.environ['RANK']}", "w", buffering=1))
        sys.argv = [script]
        with contextlib.chdir(root / name), contextlib.redirect_stdout(outputs[-1]), mock.patch.dict(os.environ, variables):
            runpy.run_path(script, run_name="__main__")
        dist.barrier()
dist.destroy_process_group()
has_finished = True
