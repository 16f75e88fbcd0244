"""Reports the numerical faults of a rank to its agent."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from reknit.events.numerics import FaultKind, FaultOutcome, NumericalFault
from reknit.worker.process import agent_channel


class FaultReporter:
    """Sends faults to the agent, which publishes them and restarts the ranks if necessary.

    The *agent* is the process that supervises a node's ranks. An *attempt* lasts from one start of
    the ranks to the next restart.

    Args:
        agent: The blocking socket to the agent. The caller owns it.
        before_rollback: A collective that waits for the pending saves of the latest good state.
    """

    def __init__(self, agent: socket.socket, before_rollback: Callable[[], None]) -> None:
        self._agent = agent
        self._before_rollback = before_rollback
        self._alerted_kinds: set[FaultKind] = set()

    def send(self, outcome: FaultOutcome, fault: NumericalFault) -> None:
        """Report the outcome of a fault, unless the agent has exited."""
        with suppress(OSError):
            agent_channel.send(self._agent, agent_channel.FaultFound(outcome, fault))

    def alert_once(self, fault: NumericalFault) -> None:
        """Report that training continues despite a fault, once for each kind of fault."""
        if fault.kind not in self._alerted_kinds:
            self._alerted_kinds.add(fault.kind)
            self.send("ignored", fault)

    def end_attempt(
        self, outcome: FaultOutcome, fault: NumericalFault, *, on_all_ranks: bool
    ) -> NoReturn:
        """Report a fault, and block until this rank is killed.

        Args:
            outcome: ``"detected"`` for a new fault, or ``"recurred"`` if a rollback has reproduced
                it.
            fault: The finding.
            on_all_ranks: Whether all ranks make this call. Only then can ``before_rollback`` run.

        Raises:
            EOFError: If the agent exits without killing this rank.
        """
        # A killed process loses its buffered output.
        for stream in (sys.stdout, sys.stderr):
            # The script may have replaced or closed it.
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        if on_all_ranks:
            # This must precede the report, after which the agent may kill the rank at any time.
            self._before_rollback()
        self.send(outcome, fault)

        # Returning or raising would let the script save the suspect state, for example in a
        # `finally` block. Unlike a sleep, discarding messages also notices if the agent exits.
        while True:
            agent_channel.receive(self._agent)
