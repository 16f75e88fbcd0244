"""Decides how a launcher enters a run, from pings, the storage and the rules of `join_policy`.

A *launcher* is the `reknit run` process of one node. Two conditions describe an unfinished run:

- It is *interrupted* if it has had nodes, but none is alive. A node is alive if it replies to a
  ping, or if a launcher on this machine has locked its name. An interrupted ring can be rejoined.
  However, an interrupted run is *obsolete*, and is replaced regardless of `join_policy`, if the
  storage records a completed or later run.
- It is *abandoned* if it cannot be rejoined, and `has_live_launcher` finds no launcher. Unlike the
  pings, that request also reaches launchers whose nodes have not joined yet. An abandoned run is
  replaced.
"""

from __future__ import annotations

import asyncio
import time

from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Bus
from reknit.checkpoint.storage import in_thread
from reknit.config.home import JobDirectory
from reknit.deploy.service_health import ACTIVE_RUN, responding_nodes, run_service
from reknit.job.run import join_policy, lifecycle, resume
from reknit.job.run.join_policy import ExitDecision, JoinDecision, JoiningNode, StartDecision

from .run_preparation import read_latest_record
from .run_spec import LaunchSpec

_RETRY_INTERVAL = 0.2
# Seconds that an unfinished run's launchers have to reply before the run is replaced.
_LIVENESS_TIMEOUT = 3.0


class EntryDecider:
    """Decides whether this launcher starts a run, joins the current one, or exits.

    A decision pings other launchers and reads the storage, but changes nothing, so the caller can
    discard it and decide again.
    """

    def __init__(
        self, bus: Bus, launch: LaunchSpec, directory: JobDirectory, *, hosts_broker: bool
    ) -> None:
        self._bus = bus
        self._launch = launch
        self._directory = directory
        self._joining = JoiningNode(
            launch.spec,
            launch.node,
            is_name_explicit=bool(launch.node_settings.node),
            identity=launch.identity,
            rendezvous=launch.rendezvous,
            hosts_broker=hosts_broker,
        )

    async def decide(
        self, run_state: lifecycle.RunState
    ) -> StartDecision | JoinDecision | ExitDecision:
        """Find out which launchers of the current run are alive, and decide how to enter."""
        bus = self._bus
        launch = self._launch
        if run_state.spec is not None and run_state.run == launch.spec.run:
            # The membership service has opened the run that this launcher requested.
            return JoinDecision(run_state.spec, launch.node, interrupted=False)

        is_abandoned = False
        alive: set[str] = set()
        if run_state.open:
            if not run_state.can_be_rejoined:
                is_abandoned = not await has_live_launcher(bus, launch.job, launch.node, run_state)
            alive = await responding_nodes(bus, launch.job, run_state.nodes)

        decision = await self._apply_policy(
            run_state, alive | self._directory.claimed(), is_abandoned=is_abandoned
        )
        if isinstance(decision, StartDecision) and decision.canceled_run and not is_abandoned:
            # A busy launcher may have missed the first ping, so ping with a longer timeout before
            # replacing its run. The run's lease files are not a sufficient protection, because
            # this node may use a different checkpoint directory.
            alive = await responding_nodes(
                bus, launch.job, run_state.nodes, timeout=_LIVENESS_TIMEOUT
            )
            if alive:
                # `claimed()` was empty, because only an abandoned run is canceled with live nodes.
                return await self._apply_policy(run_state, alive, is_abandoned=False)
        return decision

    async def _apply_policy(
        self, run_state: lifecycle.RunState, alive: set[str], *, is_abandoned: bool
    ) -> StartDecision | JoinDecision | ExitDecision:
        """Apply `join_policy`, but replace an interrupted run that is obsolete."""
        launch = self._launch
        same_directory = (
            run_state.spec is not None
            and run_state.spec.checkpoint_dir == launch.spec.checkpoint_dir
        )
        interrupted = run_state.open and bool(run_state.participants) and not alive
        if interrupted and same_directory and await _is_obsolete(launch, run_state):
            return StartDecision(launch.spec, run_state.seq, canceled_run=run_state.run)
        return join_policy.decide_join(
            launch.job, run_state, self._joining, alive, has_launcher=not is_abandoned
        )


async def _is_obsolete(launch: LaunchSpec, run_state: lifecycle.RunState) -> bool:
    """Return whether the storage records a completed run, or a later one than the event log."""
    record = await in_thread(read_latest_record, launch)
    if record is None:
        return False
    return record.has_succeeded or resume.is_log_outdated(run_state, record)


async def has_live_launcher(bus: Bus, job: str, node: str, run_state: lifecycle.RunState) -> bool:
    """Return whether any `reknit run` process is still taking part in the job's unfinished run.

    A launcher cannot reply just after it has submitted the run, or while it reconnects to a
    restarted broker. The request is therefore repeated for a few seconds, unless the event log
    shows that all other nodes have left. Another node may replace the run in the meantime, so
    launchers of other runs do not count.
    """
    have_peers_left = bool(run_state.participants) and set(run_state.nodes) <= {node}
    timeout = 0.0 if have_peers_left else _LIVENESS_TIMEOUT
    deadline = time.monotonic() + timeout
    while not await _may_be_active(bus, job, run_state.run):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_RETRY_INTERVAL)
    return True


async def _may_be_active(bus: Bus, job: str, run: str) -> bool:
    """Return whether a launcher reports that `run` is active, or the request times out."""
    try:
        reply = await bus.request_once(run_service(job), ACTIVE_RUN)
    except ControlPlaneUnreachable:
        return True  # A launcher is subscribed, but did not reply in time.
    return reply == run.encode()
