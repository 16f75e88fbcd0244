"""Configures the systems of the goodput benchmark, with one worker on each node."""

from __future__ import annotations

from pathlib import Path

from benchlib.job import SCRIPTS, BenchJob
from benchlib.spot_trace import Trace
from benchlib.system_reknit import Reknit
from benchlib.system_torchft import Torchft
from benchlib.system_torchrun import Torchrun
from harness.sandbox import Command, Sandbox

SCRIPT = "spot.py"
MICRO_BATCHES = 12
"""Micro-batches per step. Any number of nodes up to four can divide them equally."""
MICRO_BATCH = 8
COMPUTE_SECONDS = 0.1
"""The sleep per micro-batch that stands for the computation on a GPU."""
RENDEZVOUS = "last_call_timeout=2,keep_alive_interval=1,keep_alive_max_attempt=3"
"""Short timeouts for torchrun.

Its agents poll once per second, so shorter ones would exclude healthy nodes.
"""
LIGHTHOUSE = (
    "--min_replicas 1 --quorum_tick_ms 10 --join_timeout_ms 1000 --heartbeat_timeout_ms 500"
)
"""Short timeouts for torchft.

The join timeout exceeds a step, so that a new replica does not displace a busy one.
"""


def script_args(loop: str, steps: Path, trace: Trace) -> list[str]:
    """Return the arguments of the training script for one of its loops."""
    batch = [
        f"--micro-batches={MICRO_BATCHES}",
        f"--micro-batch={MICRO_BATCH}",
        f"--compute-seconds={COMPUTE_SECONDS}",
    ]
    return [loop, str(steps), f"--nodes={trace.nodes}", f"--mtbf={trace.mtbf}", *batch]


class SpotRing(Reknit):
    """`reknit run` in ring mode."""

    loop = "ring"
    settings = "defaults"

    def __init__(self, sandbox: Sandbox, trace: Trace) -> None:
        super().__init__(sandbox, "kill-node", trace.nodes)
        flags = [
            "--max-restarts",
            "1000000",
            "--checkpoint-dir",
            str(self.directory / "checkpoints"),
        ]
        args = script_args(self.loop, self.steps, trace)
        self.job = BenchJob(
            sandbox,
            SCRIPT,
            args,
            nodes=trace.nodes,
            ring=self.loop == "ring",
            flags=flags,
        )

    @property
    def nodes(self) -> list[str]:
        """The names of the nodes. A node that returns has a new name."""
        return self.job.nodes

    @property
    def launchers(self) -> dict[str, Command]:
        """The launcher of each node."""
        return self.job.launchers


class SpotRestart(SpotRing):
    """`reknit run` in restart mode, with `reknit.State`."""

    loop = "state"


class SpotTorchrun(Torchrun):
    """torchrun with an elastic c10d rendezvous and short timeouts."""

    script = SCRIPT
    rendezvous = RENDEZVOUS
    settings = f"--rdzv-conf {RENDEZVOUS}; checkpoints at the Young/Daly interval and on SIGTERM"

    def __init__(self, sandbox: Sandbox, trace: Trace) -> None:
        super().__init__(sandbox, "kill-node", trace.nodes)
        self.script_args = script_args("torchrun", self.steps, trace)


class SpotTorchft(Torchft):
    """torchft with short timeouts."""

    lighthouse = tuple(LIGHTHOUSE.split())
    settings = (
        f"lighthouse {LIGHTHOUSE}; short timeout for collectives; leaves between two steps on "
        "SIGTERM"
    )

    def __init__(self, sandbox: Sandbox, trace: Trace) -> None:
        super().__init__(sandbox, "kill-worker", trace.nodes)
        self.script_args = script_args("torchft", self.steps, trace)

    def script_command(self, replica: str) -> list[str]:
        """Return the training script of a replica and its arguments."""
        return [str(SCRIPTS / SCRIPT), *self.script_args, f"--replica={replica}"]


SpotSystem = SpotRing | SpotTorchrun | SpotTorchft
