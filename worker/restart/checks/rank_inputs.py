"""Runs the `InputCheck` of a script's first training on all ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, NoReturn

import torch

from reknit._utils.errors import StateError
from reknit.job.run.inputs import DataSample
from reknit.worker.process import agent_channel
from reknit.worker.state.checks.input_samples import find_training_data
from reknit.worker.state.checks.inputs import InputCheck

if TYPE_CHECKING:
    import socket

    from reknit.config.child_process_env import WorkerContext
    from reknit.worker.state.group import Group

    from .resume_check import ResumeCheck

_REFUSAL = (
    "this node has a different dataset than the job; give it the same data, and seed any random "
    "split, or start the job with --allow-dataset-change"
)


class _Report(NamedTuple):
    node: str
    seed: str
    samples: tuple[DataSample, ...]


class RankInputs:
    """Calls `compare` before the restore, and `confirm` after it. Both are collective."""

    def __init__(
        self,
        context: WorkerContext,
        group: Group,
        agent: socket.socket,
        resume_check: ResumeCheck,
        outermost: object,
    ) -> None:
        self._node = context.node
        self._group = group
        self._agent = agent
        self._resume_check = resume_check
        self._datasets, self._is_divided = find_training_data(outermost)
        limit = outermost.stop if isinstance(outermost, range) else None
        self._check = InputCheck(context, resume_check.items, group.report, limit=limit)

    def compare(self, *, resumes: bool, setup_seed: str) -> None:
        """Compare the data. If only some nodes have other data, the job restarts without them."""
        check, group = self._check, self._group
        own = _Report(self._node, str(torch.initial_seed()), check.sample(self._datasets))
        reports: list[_Report] = group.all_gather(own, _Report)
        # A script that leaves each rank its own seed may generate random data on purpose.
        is_divided = self._is_divided and len({report.seed for report in reports}) == 1
        by_rank = [report.samples for report in reports]
        check.compare(by_rank, resumes=resumes, is_divided=is_divided, setup_seed=setup_seed)

        refused = sorted({reports[rank].node for rank in check.other_ranks})
        if check.accepts_other_data or len(refused) == len({one.node for one in reports}):
            refused = []
        if refused := group.broadcast(refused, list[str], source=0):
            self._restart_without(refused)
        self._raise_on_all(check.error_before_restore())

    def confirm(self) -> None:
        """Compare the weights, and store the record."""
        check = self._check
        self._raise_on_all(check.confirm())
        self._resume_check.note_inputs(
            check.conditions(), is_data_unchanged=check.is_data_unchanged
        )

    def _restart_without(self, nodes: list[str]) -> NoReturn:
        self._group.exit_barrier()  # All ranks must be here before any agent kills its ranks.
        if self._node in nodes:
            agent_channel.send(self._agent, agent_channel.NodeRefused(_REFUSAL))
        while True:  # Until the kill. If the agent exits instead, `receive` raises.
            agent_channel.receive(self._agent)

    def _raise_on_all(self, error: StateError | None) -> None:
        if problem := self._group.first(error and (str(error), error.hint), tuple[str, str]):
            message, hint = problem
            raise StateError(message, hint=hint)
