"""Compares the peak memory of ring mode and of DDP while they fine-tune distilgpt2.

Memory is the proportional set size (PSS) of the whole process tree, including the launcher and the
control plane. Both systems train for a few steps and save a checkpoint. The block size is the
number of slots per worker of a job with two workers, except in one run with the default. The model
is downloaded from Hugging Face.

The exit status is 1 if ring mode needs more than 1.5 times the memory of DDP, or if a worker needs
more than two further gradient sizes with 32 slots or as the only worker.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
from typing import Any

import psutil

from benchlib import machine
from benchlib.job import SCRIPTS, workspace

GRADIENT_GB = 81_912_576 * 4 / 1e9
MAX_RATIO = 1.5
MAX_GROWTH = 2.0
SCRIPT = str(SCRIPTS / "fine_tune.py")
RING_RUNS = {
    "ring": (2, 8, 4),
    "ring_default_block_size": (2, 8, None),
    "ring_32_slots": (2, 32, 16),
    "ring_1_worker": (1, 8, 4),
    "ring_3_workers": (3, 8, 4),
}
"""The number of workers, the number of slots and the block size of each run."""


def peak_memory(command: list[str]) -> dict[str, float]:
    """Run a Python module, and return the peak PSS of its process tree and largest process."""
    total = largest = 0
    with workspace() as sandbox:
        process = sandbox.spawn(
            [sys.executable, "-m", *command], variables={"OMP_NUM_THREADS": "1"}
        )
        root = psutil.Process(process.pid)
        while process.is_running:
            sizes = [0]
            for member in (root, *root.children(recursive=True)):
                with contextlib.suppress(psutil.Error):
                    sizes.append(member.memory_full_info().pss)
            total, largest = max(total, sum(sizes)), max(largest, *sizes)
            time.sleep(0.1)
        if code := process.wait():
            raise RuntimeError(f"{command[0]} exited with code {code}:\n{process.shown[-3000:]}")
    return {"total_gb": round(total / 1e9, 2), "worker_gb": round(largest / 1e9, 2)}


def measure() -> dict[str, Any]:
    runs = {
        "ddp": peak_memory(
            ["torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT, "ddp"]
        )
    }
    for name, (workers, slots, block_size) in RING_RUNS.items():
        flags = [
            "--ring",
            "--standalone",
            f"--nproc-per-node={workers}",
            "--threads=1",
        ]
        if block_size:
            flags.append(f"--block-size={block_size}")
        runs[name] = peak_memory(
            ["reknit.cli", "run", *flags, "--last-call=120", SCRIPT, "ring", f"--slots={slots}"]
        )
        print(name, runs[name], file=sys.stderr, flush=True)
    return {
        "ratio": round(runs["ring"]["total_gb"] / runs["ddp"]["total_gb"], 2),
        "growth_in_gradients": {
            name: round((runs[name]["worker_gb"] - runs["ring"]["worker_gb"]) / GRADIENT_GB, 2)
            for name in ("ring_32_slots", "ring_1_worker")
        },
        "runs": runs,
        "machine": machine.describe(),
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    report = measure()
    print(
        json.dumps(report, indent=2)
        if args.json
        else f"{report['ratio']} times the memory of DDP: {report['runs']}"
    )
    misses = [f"{report['ratio']} times the memory of DDP"] if report["ratio"] > MAX_RATIO else []
    growth = report["growth_in_gradients"]
    misses += [
        f"{name} needs {more} further gradient sizes"
        for name, more in growth.items()
        if more > MAX_GROWTH
    ]
    for miss in misses:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if misses else 0


if __name__ == "__main__":
    sys.exit(main())
