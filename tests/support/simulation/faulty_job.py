"""A job in restart mode whose nodes fail, with the real membership service and virtual time."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from reknit.events import NodeJudged, RankError, WorkerExited
from support.restart_cluster import PEER_LOST, Cluster

Symptom = Mapping[str, Any]  # The fields of `WorkerExited`.


def raised(summary: str, line: int = 7) -> Symptom:
    origin = f"{summary.partition(':')[0]} at train.py:{line}"
    return {"code": 1, "error": RankError(summary, f"Traceback\n{summary}", origin)}


def aborted(message: str) -> Symptom:
    """Return an abort by NCCL's watchdog, as in pytorch/pytorch#113128."""
    output = (
        f"  what():  [Rank 12] Process group watchdog thread terminated with exception: {message}\n"
        "frame #3: c10d::ProcessGroupNCCL::WorkNCCL::finishedGPUExecutionInternal() const + 0x56"
    )
    return {"code": -6, "stderr_tail": output}


ECC = raised("RuntimeError: CUDA error: uncorrectable ECC error encountered")
NVLINK_ABORT = aborted("CUDA error: uncorrectable NVLink error detected during the execution")
ILLEGAL_ACCESS = raised("RuntimeError: CUDA error: an illegal memory access was encountered")
SEGFAULT: Symptom = {"code": -11}
KILLED: Symptom = {"code": -9}


class FaultyJob(Cluster):
    """Trains one step per second. Each character of `nodes` and `spares` is a node."""

    def __init__(self, nodes: str, spares: str = "", **spec: Any) -> None:
        self.step = 0
        self.reports_cause_first = False
        super().__init__(nodes, **spec)
        self.join(spares)

    @property
    def nodes(self) -> str:
        return self.layout[::2]

    @property
    def judgments(self) -> list[str]:
        return [f"{each.node} {each.state}" for each in self.desk.events(NodeJudged)]

    def train(self, seconds: float) -> None:
        self.broker_time += seconds
        self.worked += seconds
        self.step += int(seconds)
        self.wait(0.25)

    def stop(self, symptoms: Mapping[str, Symptom], *, but: str = "") -> None:
        """End the ranks. By default, the secondary errors of the peers are reported first."""
        exits = []
        for member in self.attempts[-1].members:
            fields = (
                {"code": 1, "error": PEER_LOST} if symptoms else {"code": -15, "expected": True}
            )
            is_cause = member.node in symptoms and member.worker.endswith("-0")
            event = WorkerExited(
                *(member.worker, member.incarnation, member.node, member.pid),
                **(symptoms[member.node] if is_cause else fields),
                last_step=self.step or -1,
                worked_seconds=self.worked,
                before_first_collective=not self.step,
            )
            if member.node not in but:
                exits.insert(0 if is_cause == self.reports_cause_first else len(exits), event)
        self.worked = 0.0
        self.desk.publish(*exits)
        self.wait(0.25)

    def restart(self, **symptoms: Symptom) -> None:
        """End the ranks, and continue until the service has started new ones or waits."""
        self.stop(symptoms)
        self.ready(self.nodes)
        if self.world.retry_at is not None:
            self.broker_time = self.world.retry_at - self.desk.now
        self.wait(0.5)
