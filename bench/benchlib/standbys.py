"""Detects when the standby processes of a reknit job are ready.

Until then, their imports use CPU time.
"""

from __future__ import annotations

from benchlib.job import NAME, BenchJob
from harness import waiting
from reknit.events import AnyHeartbeat, NodeHeartbeat

_READY_WITHIN = 240.0
_ANNOUNCEMENT = "ready for fast restarts"


def have_announced(output: str) -> bool:
    """Return whether a node has printed that its first standbys are ready.

    A ring script that imports no further packages has no standbys, so its node never prints that.

    Raises:
        SystemExit: If a node has turned its standbys off.
    """
    if "standby processes are turned off" in output:
        raise SystemExit(f"reknit has turned the standby processes off:\n{output[-4000:]}")
    return _ANNOUNCEMENT in output


def wait_until_ready(job: BenchJob) -> None:
    """Wait until the heartbeats of all nodes report ready standbys.

    Unlike the announcement, this works repeatedly.

    Raises:
        WaitFailed: If the standbys do not become ready, for example because they are turned off.
    """
    statuses: dict[str, str] = {}

    def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
        if isinstance(heartbeat, NodeHeartbeat):
            statuses[heartbeat.node] = heartbeat.standbys

    with job.connected() as connection:
        connection.call(lambda bus: bus.subscribe_heartbeats(on_heartbeat, job=NAME))
        waiting.until(
            lambda: all(statuses.get(node) == "ready" for node in job.nodes),
            "ready standbys",
            _READY_WITHIN,
            0.1,
        )
