"""Runs the `Session` of a job's only rank in the test's own process."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from reknit.events import History, StepRanges
from reknit.worker.process import agent_channel
from reknit.worker.restart.loops.nested_loops import Loops
from reknit.worker.restart.session import Session
from reknit.worker.state.items.items import Items, Options
from support.forked_job import M, Node, node_context, remove_time_limits, reset_process_state

_cleanup: list[contextlib.ExitStack] = []


@contextlib.contextmanager
def allowing_local_ranks() -> Iterator[None]:
    """Allow a test to start ranks in its process, and undo their effects on it afterward."""
    with contextlib.ExitStack() as stack:
        _cleanup.append(stack)
        stack.callback(_cleanup.pop)
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        remove_time_limits(stack.enter_context(pytest.MonkeyPatch.context()))
        yield


class LocalJob:
    """A job with one node. Each of its attempts can resume from the earlier ones."""

    def __init__(self) -> None:
        assert _cleanup, "the test needs the fixture `local_ranks`"
        self._stack = stack = _cleanup[-1]
        # A checkpoint may still be being written.
        directory = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        self.node = Node(node_context("a", Path(directory)))
        self._agent_ends: list[socket.socket] = []
        self._messages: list[agent_channel.Message] = []
        stack.callback(self.node.close)

    def connect(self, **settings: Any) -> socket.socket:
        """Make this process a new rank, and return its socket, at which `Attached` is waiting."""
        self._receive()
        patch = self._stack.enter_context(pytest.MonkeyPatch.context())
        reset_process_state(patch)
        for name, value in self.node.environment(0, "a").items():
            patch.setenv(name, value)
        agent_end, rank_end = map(self._stack.enter_context, agent_channel.pair())
        self._agent_ends.append(agent_end)
        settings.setdefault("generation", len(self._agent_ends))
        agent_channel.send(agent_end, self.node.attachment(**settings))
        return rank_end

    def create_session(self, skipped_steps: str = "none") -> Session:
        history = History(skipped_steps=StepRanges.parse(skipped_steps))
        session = Session(self.connect(history=history))
        self._stack.callback(os.close, session.steps.counter.descriptor)
        return session

    def start_training(self, skipped_steps: str = "none") -> Loops:
        loops = Loops(self.create_session(skipped_steps))
        loops.start_training(Items({}), Options())
        return loops

    def sent(self, kind: type[M]) -> list[M]:
        """Return the messages of one type that the attempts have sent so far."""
        self._receive()
        return [message for message in self._messages if isinstance(message, kind)]

    def _receive(self) -> None:
        for agent_end in self._agent_ends:
            while agent_channel.has_message(agent_end):
                message, descriptors = agent_channel.receive(agent_end)
                self._messages.append(message)
                self.node.handle(message, descriptors)
                if isinstance(message, agent_channel.Attach):
                    os.close(descriptors[0])


def create_session() -> Session:
    """Return the session of a new job."""
    return LocalJob().create_session()


def start_training(skipped_steps: str = "none") -> Loops:
    """Return the loops of a new job, whose first training has no items."""
    return LocalJob().start_training(skipped_steps)


def snapshot(loops: Loops) -> None:
    """Complete a step, and save the position of the open loops for the job's next attempt."""
    loops.session.mark_trainer_save()
    loops.complete_step(irregular=True, resumable=True)
