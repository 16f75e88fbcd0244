"""A ring mode script whose progress and faults a test controls through files.

The argument is the number of epochs.

* A step starts only if its index is less than the size of the file ``gate``.
* The file ``faults/<fault>.<target>`` activates a fault. The target is a worker ID unless stated
  otherwise below.
* Each process appends a line to ``records/<pid>`` when it completes a step or pauses.
"""

import json
import os
import socket
import sys
import time
from pathlib import Path

import psutil
from rank_probes import use_normal_priority
from torch.nn import functional
from workload import MICRO_BATCH, SEED, SLOTS, build, digest

import reknit


def record(kind, **fields):
    with Path("records", str(os.getpid())).open("a") as file:
        print(json.dumps({"kind": kind, "pid": os.getpid(), **fields}), file=file)


def is_active(fault, target):
    return Path("faults", f"{fault}.{target}").exists()


def consume(fault, target):
    """Return whether a fault is active, and deactivate it."""
    active = is_active(fault, target)
    if active:
        Path("faults", f"{fault}.{target}").unlink()
    return active


def pause_if_active(fault, target, **fields):
    if is_active(fault, target):
        record("paused", **fields)
        while is_active(fault, target):
            time.sleep(0.01)


def cut_incoming_connections():
    connections = psutil.Process().net_connections("tcp")
    ports = {each.laddr.port for each in connections if each.status == psutil.CONN_LISTEN}
    for each in connections:
        if each.status == psutil.CONN_ESTABLISHED and each.laddr.port in ports:
            with socket.socket(fileno=os.dup(each.fd)) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)


class SyncPoint:
    """A tracked object that can pause a joining worker while it loads the state."""

    def __init__(self, worker):
        self.worker = worker

    def state_dict(self):
        return {"version": 1}

    def load_state_dict(self, _state):
        pause_if_active("pause-sync", self.worker)


use_normal_priority()
data, model, optimizer = build()
state = reknit.State(model=model, optimizer=optimizer)
pause_if_active("pause-start", "all")
with reknit.join(state) as ring:
    state.sync_point = SyncPoint(ring.id)
    for step in ring.steps(
        data, micro_batch=MICRO_BATCH, slots=SLOTS, epochs=int(sys.argv[1]), seed=SEED
    ):
        while step.index >= Path("gate").stat().st_size:
            time.sleep(0.02)
        micro_batches = 0
        for inputs, targets in step:
            pause_if_active("pause", ring.id, step=step.index)
            if consume("raise", ring.id) or is_active("raise-at-step", step.index):
                raise ZeroDivisionError("injected fault")
            if consume("cut", ring.id):
                cut_incoming_connections()
            error = 1e-3 if is_active("miscompute", ring.id) else 0.0
            step.backward(functional.mse_loss(model(inputs) + error, targets))
            micro_batches += 1
        if is_active("diverge", ring.id):
            optimizer.param_groups[0]["lr"] = 0.1
        optimizer.step()
        weights = digest(model.state_dict())
        record(
            "step",
            step=step.index,
            generation=step.generation,
            micro_batches=micro_batches,
            digest=weights,
        )
