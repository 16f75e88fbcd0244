"""Runs torchrun so that it forks its ranks, which then inherit the imports of torch."""
import gc, sys

gc.disable()  # Imports create little garbage, and collecting it repeatedly slows them down.
import torch._dynamo
from torch.distributed.run import main

gc.freeze()
gc.enable()
main(["--start-method=fork", "--run-path", *sys.argv[1:]])
