"""The arguments with which the agent forks a worker process, in either mode."""

from __future__ import annotations

from dataclasses import dataclass

from .liveness_lock import Lifeline


@dataclass(frozen=True, slots=True)
class Order:
    """What to run and how."""

    worker: str  # id
    context: str  # the WorkerContext as JSON, for `REKNIT_WORKER`
    script: str  # path, or module name
    args: tuple[str, ...]  # the user's, untouched
    module: bool  # `script` is a module's name
    threads: int  # intra-op threads
    lifeline: Lifeline | None = None  # to be held for life; the agent waits for it
    behind: bool = False  # stand back until it is a member
