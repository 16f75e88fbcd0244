"""Runs NVIDIA's ft_launcher in the recovery benchmark, with the script of torchrun."""

from __future__ import annotations

import sys
from pathlib import Path

from benchlib import peer_environments
from benchlib.system_torchrun import Torchrun

FLAGS = (
    "--monitor-interval=0.1",
    "--ft-gpu-memory-reclaim-timeout=0",
    "--ft-enable-nic-healthcheck=false",
)
"""The launcher polls its ranks as often as torchrun does, and skips the optional checks of GPUs and
InfiniBand.
"""


class FtLauncher(Torchrun):
    """ft_launcher on one node.

    Only the launcher runs in its own environment, so the ranks equal those of torchrun.

    Freezes are not measured, because ft_launcher detects them only if the script sends heartbeats.
    """

    events = ("kill-worker",)
    settings = f"defaults, but --max-restarts=1000000 {' '.join(FLAGS)}; saved every 20 steps"
    environment = peer_environments.FT_LAUNCHER
    python = Path(sys.executable)
    """The interpreter that has ft_launcher."""

    def launcher_command(self) -> list[str]:
        """Return the command that starts ft_launcher."""
        return [
            "env",
            f"PYTHON_EXEC={sys.executable}",
            str(self.python),
            "-m",
            self.environment.module,
            *FLAGS,
        ]
