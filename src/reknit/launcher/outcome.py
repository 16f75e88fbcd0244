"""Determines how a run has ended for this node.

Only the membership service ends a run, and its `job.finished` is the outcome on every node. If that
event does not arrive, either the run stays open without this node, or the service is unreachable.
Only then does the launcher derive an outcome, which it prints but never publishes.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable
from typing import Literal

from reknit._utils.background_tasks import wait_for_event
from reknit._utils.errors import MISSING_NODES_EXIT_CODE, RunFailed
from reknit.checkpoint.storage import in_thread
from reknit.deploy.service_health import launcher_replies, responding_nodes
from reknit.events import AgentLeft
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.lifecycle import (
    REPEAT_AFTER_TRAINING,
    describe_abandoned_copy,
    describe_nan_weights,
)
from reknit.job.run.stopping import NodeOutcome
from reknit.job.run.terms import LauncherLease
from reknit.job.status.cluster import GONE
from reknit.job.status.model import Status

from .console import Console
from .participation import Participation, StopCauses
from .trainer_result import has_incomplete_copy

MainScriptEnd = Literal["succeeded", "failed", "was lost", "continues"]

SUCCESSION_REQUEST = b"succession"  # A ping to which only a possible successor replies with data.
FINISH_TIMEOUT = 5.0  # Seconds to wait for `job.finished` after the agent has exited.
_FINISH_TIMEOUT_WITH_PEERS = 1.0  # The run may continue on those nodes without finishing.
_FINISH_TIMEOUT_AFTER_SIGNAL = 0.3  # A user or a scheduler is waiting for the exit.
_LINGER_SECONDS = 10.0
_POLL_INTERVAL = 0.25
_PING_INTERVAL = 60.0  # While this node runs only the control plane.
_MAX_MISSED_PINGS = 3
_PATIENT_PING_TIMEOUT = 5.0  # For the pings on which the life of the broker depends.


async def determine_outcome(run: Participation, code: int | None) -> tuple[NodeOutcome, str]:
    """Return this node's outcome and its reason, given the exit code of the agent if it has run."""
    stop = run.stop
    peers = set() if run.status.finished else await responding_peers(run)
    if code is not None and not stop.fatal_error:
        timeout = FINISH_TIMEOUT
        if stop.signal:
            timeout = _FINISH_TIMEOUT_AFTER_SIGNAL
        elif peers:
            timeout = _FINISH_TIMEOUT_WITH_PEERS
        await wait_for_event(run.finished, timeout)
    status = run.status
    if finished := status.finished:
        if code == RunFailed.exit_code:
            # The summary needs the workers' failure reports, which precede the agent's last event.
            await wait_until(lambda: run.agent_left, FINISH_TIMEOUT)
        return finished.outcome, finished.reason

    if code == MISSING_NODES_EXIT_CODE:  # The other nodes give up too, but may still be saving.
        return "failed", stop.fatal_error or status.stop_reason
    if not peers:
        return await _outcome_without_peers(run, code or 0)
    names = ", ".join(sorted(peers))
    if stop.fatal_error:
        return "failed", f"{stop.fatal_error}; the job may continue on {names}"
    if not code and (status.stop_reason or (stop.signal and await _are_all_stopping(run, peers))):
        return "stopped", stop.reason or status.stop_reason
    return "failed" if code else "drained", f"the job continues on {names}"


async def _outcome_without_peers(run: Participation, code: int) -> tuple[NodeOutcome, str]:
    outcome, reason = local_outcome(run.status, run.node, code, run.stop, run.agent_left)
    output = run.status.output if outcome == "completed" else None
    # A process that native code ends with exit code 0 reports nothing.
    if output is not None and await in_thread(has_incomplete_copy, run.spec, run.job, output):
        return "failed", describe_abandoned_copy(output.node)
    return outcome, reason


def local_outcome(
    status: Status, node: str, code: int, stop: StopCauses, agent_left: AgentLeft | None
) -> tuple[NodeOutcome, str]:
    """Derive the outcome of an unfinished run in which no other node responds."""
    if stop.reason:
        return "stopped", stop.reason
    # A node that has missed a ping may only be busy or reconnecting.
    others = ", ".join(sorted(each.node for each in status.nodes_up if each.node != node))
    caveat = f"; the job may continue on {others}, which did not respond" if others else ""
    if reason := _failure_reason(status, code, stop.fatal_error):
        return "failed", reason + caveat
    # In restart mode, only the membership service knows whether all ranks have finished.
    if code == 0 and status.mode == "ring" and _has_finished_work(status, node):
        is_work_shared = status.terms or status.leases.current_leases
        if others and not is_work_shared:
            return "drained", f"all scripts exited{caveat}"
        return "completed", "all scripts exited"
    detail = f": {agent_left.reason}" if agent_left else ""
    return "stopped", f"the last node has left{detail}"


def _failure_reason(status: Status, code: int, fatal_error: str | None) -> str | None:
    failures = status.failures
    if failures.nan_parameter:
        return describe_nan_weights(failures.nan_parameter)
    if fatal_error:
        return fatal_error
    if failures.unsaved_result and not status.stop_reason:
        return failures.unsaved_result
    if code == 0 or code > 128:  # A stop signal can make the agent exit without a grace period.
        return None
    root = failures.root
    return f"{root.worker}: {root.description}" if root else f"the agent exited with code {code}"


def _has_finished_work(status: Status, node: str) -> bool:
    exits = [worker.exit for worker in status.workers.values() if worker.node == node]
    for end in exits:
        # A worker that leaves on request before it has registered exits through SIGTERM.
        if not end or (end.code and not (end.asked_to_leave and end.code == 128 + signal.SIGTERM)):
            return False
    if not exits or not status.terms:  # Without a ring, there is no step count to compare.
        return any(end and not end.asked_to_leave for end in exits)
    return 0 < status.steps <= status.ring.committed and not status.failures.unsaved_result


async def await_main_script(run: Participation, console: Console) -> MainScriptEnd:
    """Wait until a ring's script has ended on the node of its main process."""
    finished = run.status.finished
    if not finished or (node := finished.main_node) in ("", run.node):
        return "succeeded"

    def is_over() -> bool:
        return node in run.departures or run.stop.requested.is_set()

    missed_pings = 0
    has_notified = False
    leases: list[LauncherLease] = []
    while missed_pings < _MAX_MISSED_PINGS and not await wait_until(is_over, FINISH_TIMEOUT):
        is_alive = run.bus.connected and node in await responding_nodes(
            run.bus, run.job, [node], timeout=_PATIENT_PING_TIMEOUT
        )
        if not is_alive:  # The broker may have failed instead of that node.
            previous, leases = leases, await run.leases_of(node)
            is_alive = bool(leases) and leases != previous
        missed_pings = 0 if is_alive else missed_pings + 1
        if is_alive and not has_notified:
            has_notified = True
            console.status("")
            console.note(f"the training is complete; waiting for the rest of the script on {node}")
    if left := run.departures.get(node):
        if left.done:
            return "succeeded"
        return "failed" if left.script_failed else "was lost"
    if run.stop.requested.is_set():
        return "continues"
    # A broker that has stopped may have lost the node's last event.
    return "succeeded" if await run.has_recorded_completion() else "was lost"


def outcome_without_main(end: MainScriptEnd) -> tuple[NodeOutcome, str]:
    """Return the outcome of a completed ring whose script has not succeeded on another node."""
    if end == "continues":
        return "drained", "the script continues on the node of the main process"
    return "failed", f"the main process {end} after the last step; {REPEAT_AFTER_TRAINING}"


async def serve_remaining_nodes(run: Participation, console: Console) -> bool:
    """Keep the broker up for other nodes that cannot take it over. Return whether it did."""

    def is_over() -> bool:
        has_peers = any(node.node != run.node for node in run.status.nodes_up)
        return run.is_leaving or not has_peers

    if (
        is_over()
        or run.status.stop_reason
        or not (peers := await responding_peers(run, _PATIENT_PING_TIMEOUT))
        or await has_successor(run, peers)
    ):
        return False
    console.status("")
    console.note(
        "this node has left the job, but runs its broker, so this command stays until the run ends"
    )
    # Nodes that vanish together publish no event, but a network outage looks the same.
    replied_at = time.monotonic()
    while not await wait_until(is_over, _PING_INTERVAL, _POLL_INTERVAL):
        if await responding_peers(run, _PATIENT_PING_TIMEOUT):
            replied_at = time.monotonic()
        elif time.monotonic() - replied_at > (run.spec.join_timeout or JOIN_TIMEOUT):
            break
    return True


async def wait_for_peers(run: Participation, outcome: NodeOutcome, grace: float) -> None:
    """Wait while other nodes are exiting, because they need this node's broker."""
    may_be_saving = outcome != "completed"
    deadline = time.monotonic() + max(_LINGER_SECONDS, grace if may_be_saving else 0)
    while time.monotonic() < deadline and (peers := await responding_peers(run)):
        if outcome == "drained" and (
            not _are_workers_leaving(run.status, peers) or await has_successor(run, peers)
        ):
            return  # The other nodes take over the control plane, or wait for a replacement.
        await asyncio.sleep(_POLL_INTERVAL)


async def responding_peers(run: Participation, timeout: float = 0.4) -> set[str]:
    """Return the other nodes whose launchers reply to a ping."""
    # Only `worker.started` shows that a lost node has returned, so a launcher that does not
    # receive that event must ping the lost nodes too.
    pings_lost = not run.reads_all_events and run.spec.mode != "ring"
    names = {
        name for name, node in run.status.nodes.items() if node.up or (pings_lost and node.lost)
    }
    return await responding_nodes(run.bus, run.job, sorted(names - {run.node}), timeout=timeout)


async def _are_all_stopping(run: Participation, peers: set[str]) -> bool:
    """Return whether a scheduler has signaled the other nodes too."""
    if run.spec.mode == "ring":
        return _are_workers_leaving(run.status, peers)
    # The ranks' states do not show this, because all ranks exit when one node leaves.
    return not await _any_affirms(run, peers, b"")


async def has_successor(run: Participation, peers: set[str]) -> bool:
    """Return whether one of the other nodes would take over the control plane."""
    return await _any_affirms(run, peers, SUCCESSION_REQUEST)


async def _any_affirms(run: Participation, peers: set[str], request: bytes) -> bool:
    return any(await launcher_replies(run.bus, run.job, peers, request, timeout=1.0))


def _are_workers_leaving(status: Status, nodes: set[str]) -> bool:
    states = {worker.state for worker in status.workers.values() if worker.node in nodes}
    return bool(states) and states <= {"leaving", "finished", *GONE}


async def wait_until(
    condition: Callable[[], object], seconds: float, interval: float = 0.02
) -> bool:
    """Return whether a condition becomes true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(interval)
    return True
