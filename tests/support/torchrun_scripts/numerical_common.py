"""Injects numerical faults into rank 1. Steps count from 1.

The arguments are options such as `nan=5,9`. Each entry fires once, so `nan=5,5` also affects the replay.
"""
import hashlib, os, sys
from pathlib import Path
import torch

OPTIONS = {name: value or "1" for name, _, value in (word.partition("=") for word in sys.argv[1:])}
option = OPTIONS.get
RANK = int(os.environ["RANK"])

def fires(name, step):
    for number, entry in enumerate(option(name, "").split(",")):
        marker = Path(f"fault-{name}-{number}")
        if RANK == 1 and entry == str(step) and not marker.exists():
            marker.touch()
            return True
    return False

def corrupt(loss, step):
    return loss * torch.nan if fires("nan", step) else loss

def result(model):
    tensors = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in model.parameters()]
    digest = hashlib.sha256(repr([one.tolist() for one in tensors]).encode()).hexdigest()[:16]
    os.write(1, f'rank {RANK}: RESULT "{digest}"\n'.encode())
