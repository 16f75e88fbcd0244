"""Ends a node's participation in a run: announces a stop, and determines the node's outcome."""

from __future__ import annotations

import asyncio
import contextlib
import time

from reknit._utils.errors import MISSING_NODES_EXIT_CODE, ControlPlaneUnreachable, RunFailed
from reknit.bus.bus import Bus
from reknit.deploy.control_plane import Notify
from reknit.deploy.service_health import responding_nodes, run_service
from reknit.job.run.exit_code import NodeOutcome

from .observer import RunObserver
from .outcome import local_outcome, nodes_that_may_continue
from .stop_causes import StopCauses

# Seconds to wait for `job.finished` after the agent has exited.
FINISH_EVENT_TIMEOUT = 5.0
# A shorter wait if other nodes respond, because the run may continue there without finishing.
_FINISH_TIMEOUT_WITH_PEERS = 1.0
# A shorter wait after a stop signal, because a user or a scheduler is waiting for the exit.
_FINISH_TIMEOUT_AFTER_SIGNAL = 0.3
# Seconds for which the broker stays up after the job, so that other nodes can exit.
_LINGER_SECONDS = 10.0

_POLL_INTERVAL = 0.25


class Departure:
    """The steps of leaving a run that depend on whether other nodes continue it.

    The launcher calls `announce` after the first stop signal, `determine_outcome` after the agent
    has exited, and then `wait_for_peers` if it runs the broker. No state is kept between the calls.
    """

    def __init__(
        self, bus: Bus, observer: RunObserver, stop: StopCauses, *, grace: float, hosts_broker: bool
    ) -> None:
        self._bus = bus
        self._observer = observer
        self._job = observer.status.job
        self._stop = stop
        self._grace = grace
        self._hosts_broker = hosts_broker

    async def announce(self, notify: Notify) -> None:
        """Print what a stop signal means for this node and for the job."""
        peers = await self._responding_peers()
        if self._observer.status.mode == "ring":
            self._announce_in_ring_mode(peers, notify)
        else:
            self._announce_in_restart_mode(peers, notify)

    def _announce_in_restart_mode(self, peers: set[str], notify: Notify) -> None:
        message = (
            f"{self._stop.reason}: stopping the ranks on this node (they have {self._grace:g} s "
            "to save and exit; pressing Ctrl-C now kills them)"
        )
        spec = self._observer.status.spec
        if peers and spec is not None and spec.may_resize:
            message += "; any nodes that remain restart their ranks when enough nodes are available"
            if self._hosts_broker:
                message += " and the broker, which runs on this node, is reachable"
        notify(message)

    def _announce_in_ring_mode(self, peers: set[str], notify: Notify) -> None:
        names = ", ".join(sorted(peers))
        if len(peers) >= self._observer.spec.min_nodes:
            action = f"draining this node; training continues on {names}"
            if self._hosts_broker:
                notify(
                    "this node runs the broker, so no other node can join until it is started "
                    "again",
                    warning=True,
                )
        else:
            action = "saving a checkpoint and stopping"
            if peers:
                action += f"; training pauses on {names} until more nodes join"

        key = "Ctrl-C" if self._stop.is_preemption else "Ctrl-C again"
        limit = f"up to {self._grace:g} s; press {key} to stop immediately"
        notify(f"{self._stop.reason}: {action} ({limit})")

    async def determine_outcome(self, code: int, *, has_run_agent: bool) -> tuple[NodeOutcome, str]:
        """Return this node's outcome and the reason for it, given the agent's exit code.

        The first matching case applies:

        1. The run has published `job.finished`: the outcome of that event.
        2. The job has timed out while waiting for missing nodes: `failed`.
        3. Other nodes respond: `failed` after an error on this node, `stopped` if those nodes are
           stopping too, and otherwise `drained`, which means that the run may continue there.
        4. No other node responds: the `local_outcome`. Unless that is `failed`, it becomes
           `drained` if an unresponsive node may still continue the run.
        """
        peers = await self._responding_peers()
        if has_run_agent and not self._stop.fatal_error:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(
                    self._observer.run_finished.wait(), self._finish_timeout(peers)
                )

        finished = self._observer.status.finished
        if finished is not None:
            if code == RunFailed.exit_code:  # The summary needs the workers' failure reports.
                await self._wait_for_agent_left()
            return finished.outcome, finished.reason
        if code == MISSING_NODES_EXIT_CODE:  # The other nodes give up too, but may still be saving.
            return "failed", self._stop.fatal_error or self._observer.status.stop_reason
        if peers:
            return await self._outcome_with_peers(code, peers)
        return self._outcome_of_last_node(code)

    async def wait_for_peers(self, outcome: NodeOutcome) -> None:
        """Wait while other nodes are exiting, because they need this node's broker."""
        timeout = _LINGER_SECONDS
        if outcome in {"drained", "stopped"}:  # The other nodes may be saving a checkpoint.
            timeout = max(timeout, self._grace)

        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            peers = await self._responding_peers()
            if not peers:
                return
            if outcome == "drained" and not self._observer.all_leaving(peers):
                return  # The other nodes wait for a replacement of this node.
            await asyncio.sleep(_POLL_INTERVAL)

    async def _responding_peers(self) -> set[str]:
        """Ping the launchers of the job's other nodes, and return the nodes that reply."""
        nodes = self._observer.status.nodes.values()
        names = {node.node for node in nodes if node.up}
        # Only `worker.started` shows that a lost node has returned, so a launcher that does not
        # receive that event must ping the lost nodes too.
        receives_worker_events = self._hosts_broker or self._observer.spec.mode == "ring"
        if not receives_worker_events:
            names |= {node.node for node in nodes if node.lost}
        names.discard(self._observer.node)
        return await responding_nodes(self._bus, self._job, sorted(names))

    def _finish_timeout(self, peers: set[str]) -> float:
        if self._stop.signals:
            return _FINISH_TIMEOUT_AFTER_SIGNAL
        if peers:
            return _FINISH_TIMEOUT_WITH_PEERS
        return FINISH_EVENT_TIMEOUT

    async def _outcome_with_peers(self, code: int, peers: set[str]) -> tuple[NodeOutcome, str]:
        """Return the outcome of an unfinished run in which other nodes still respond."""
        names = ", ".join(sorted(peers))
        if self._stop.fatal_error:
            return "failed", f"{self._stop.fatal_error}; the job may continue on {names}"
        if code != 0:
            return "failed", f"the job continues on {names}"
        if not await self._are_all_stopping(peers):
            return "drained", f"the job continues on {names}"
        if self._stop.reason is not None:
            return "stopped", self._stop.reason
        return "stopped", self._observer.status.stop_reason or "all nodes have left"

    def _outcome_of_last_node(self, code: int) -> tuple[NodeOutcome, str]:
        """Return the outcome of an unfinished run in which no other node responds."""
        observer = self._observer
        end = local_outcome(
            observer.status,
            observer.failures,
            node=observer.node,
            code=code,
            stop_reason=self._stop.reason,
            fatal_error=self._stop.fatal_error,
            agent_left=observer.agent_left,
        )
        unresponsive = nodes_that_may_continue(observer.status, end, observer.node)
        if not unresponsive:
            return end.outcome, end.reason

        outcome: NodeOutcome = "failed" if end.outcome == "failed" else "drained"
        names = ", ".join(unresponsive)
        return outcome, f"{end.reason}; the job may continue on {names}, which did not respond"

    async def _are_all_stopping(self, peers: set[str]) -> bool:
        """Return whether the given nodes, which have just responded, are leaving the job too."""
        if self._observer.status.stop_reason:
            return True  # A stop of the whole job was requested.
        if not self._stop.signals:
            return False

        # A scheduler may have signaled all nodes. In restart mode, the workers' states do not show
        # that, because the ranks of the remaining nodes also exit when one node leaves.
        if self._observer.status.mode == "ring":
            return self._observer.all_leaving(peers)
        staying = await asyncio.gather(*(self._is_staying(node) for node in peers))
        return not any(staying)

    async def _is_staying(self, node: str) -> bool:
        """Return whether a node continues the run. A leaving launcher sends an empty reply."""
        try:
            active_run = await self._bus.request(run_service(self._job), node, timeout=1.0)
        except ControlPlaneUnreachable:
            return False  # The node has exited in the meantime.
        return bool(active_run)

    async def _wait_for_agent_left(self) -> None:
        """Wait for the agent's final event, which follows all failure reports of its workers."""
        deadline = time.monotonic() + FINISH_EVENT_TIMEOUT
        while time.monotonic() < deadline:
            if self._observer.agent_left is not None:
                return
            await asyncio.sleep(0.02)
