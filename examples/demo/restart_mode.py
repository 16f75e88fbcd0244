"""Kills a rank of `level2_state.py` in restart mode, and compares the result with torchrun without failures.

The exit code is 1 unless the weights are bitwise identical.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

SCRIPT = str(Path(__file__).resolve().with_name("level2_state.py"))
REKNIT = [sys.executable, "-m", "reknit.cli", "run", "--nproc-per-node=3"]
# A thread of gloo occasionally aborts a rank while Python shuts down, which would fail the finished reference run.
RUN_AND_EXIT = "import os, runpy, sys; variables = runpy.run_path(sys.argv[1], run_name='__main__'); os._exit(0)"
TORCHRUN = [
    sys.executable,
    "-m",
    "torch.distributed.run",
    "--standalone",
    "--nproc-per-node=3",
    "--no-python",
]
REFERENCE = [*TORCHRUN, sys.executable, "-u", "-c", RUN_AND_EXIT]


def kill_a_rank(launcher: int) -> None:
    processes = psutil.Process(launcher).children(recursive=True)
    victim = [
        process for process in processes if " ".join(process.cmdline()).startswith("reknit worker")
    ][-1]
    print(f">>> sending SIGKILL to a rank (pid {victim.pid})", flush=True)
    victim.send_signal(signal.SIGKILL)


def train(launcher: list[str], home: str, *, kill: bool) -> str:
    """Run the script with three ranks, and return the digest of its weights as the script prints it."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("REKNIT_", "PET_"))
    }
    environment |= {"REKNIT_HOME": home, "OMP_NUM_THREADS": "1"}
    lines = []
    command = [*launcher, SCRIPT]
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as run:
        try:
            must_kill = kill
            for line in run.stdout or ():
                lines.append(line)
                if (
                    kill and home not in line and "--job" not in line
                ):  # The job's directory is removed at the end.
                    print(line, end="", flush=True)
                if must_kill and line.startswith("epoch 4"):
                    must_kill = False
                    kill_a_rank(run.pid)
        except BaseException:
            run.terminate()
            raise
    if run.returncode:
        raise SystemExit(f"demo failed:\n{''.join(lines[-30:])}")
    # Ranks write unbuffered, so a message of the launcher can come between the digest and its newline.
    return str(re.findall(r"weights: [0-9a-f]{32}", "".join(lines))[-1])


def main() -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    start = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="reknit-demo-") as home:
        print(
            "Restart mode: a DDP script with reknit.State loses one of its three ranks.\n",
            flush=True,
        )
        actual = train(REKNIT, home, kill=True)
        print("\nThe same script runs under torchrun, without failures.", flush=True)
        expected = train(REFERENCE, home, kill=False)
    print(f"\n  reknit, one kill      {actual}\n  torchrun, no failure  {expected}")
    print(
        f"  {'bitwise identical' if actual == expected else 'DIFFERENT'} ({time.monotonic() - start:.0f} s)\n"
    )
    return 0 if actual == expected else 1


if __name__ == "__main__":
    sys.exit(main())
