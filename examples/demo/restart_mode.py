"""Shows a DDP job that survives a killed rank and a NaN, and ends with torchrun's weights.

The exit code is 1 if any of the printed checks fails.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from commands import REKNIT, announce, print_checks, query, running, temporary_state_directory

SCRIPT = str(Path(__file__).resolve().with_name("train.py"))
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
TWO_RANKS = "--nproc-per-node=2"


def are_standbys_ready() -> bool:
    [node] = query("status")["nodes"]
    return node["standbys"] == "ready"


def weights_digest(output: str) -> str:
    return re.findall(r"weights: ([0-9a-f]{32})", output)[-1]


def train_with_faults(directory: Path) -> str:
    """Run the script under reknit, kill one rank, and return the digest of the final weights."""
    with running(*REKNIT, "run", TWO_RANKS, SCRIPT, f"--faults={directory}", echo=True) as job:
        job.wait_until(lambda: "epoch 1:" in job.output)
        job.wait_until(are_standbys_ready)

        pid = query("status")["workers"][-1]["pid"]
        announce(f"The standby processes are ready. Sending SIGKILL to rank 1 (pid {pid}).")
        os.kill(pid, signal.SIGKILL)
        (directory / "killed").touch()
        return weights_digest(job.wait())


def main() -> int:
    with temporary_state_directory() as directory:
        announce("Restart mode: a DDP script with reknit.State trains with two ranks.")
        actual = train_with_faults(directory)

        announce("`reknit report` shows what the two failures have cost.")
        subprocess.run([*REKNIT, "report"], check=True)
        incidents = query("report")["incidents"]

        announce("The same script runs under torchrun, without failures.")
        with running(*TORCHRUN, TWO_RANKS, f"--log-dir={directory}", SCRIPT) as reference:
            expected = weights_digest(reference.wait())

    print(f"  reknit, after a kill and a NaN  {actual}")
    print(f"  torchrun, without failures      {expected}")
    checks = {
        "The job recovered from both failures.": len(incidents) == 2,
        "The weights are bitwise identical to torchrun's.": actual == expected,
    }
    return print_checks(checks)


if __name__ == "__main__":
    sys.exit(main())
