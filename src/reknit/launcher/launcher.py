"""One run on this node, from the submission to the last process ended.

    broker -> bus -> submitted or joined -> services -> agent -> … -> agent ended -> job over -> all ended

The first stop signal is forwarded to the agent, and this node leaves gracefully. A later SIGINT or SIGTERM kills all
processes that were started here. SIGUSR1 and SIGUSR2 are only forwarded, unless `--signals-to-handle` lists them.
SIGHUP is ignored in ring mode and under nohup.

Whatever happens, nothing is left running: each child dies with this process by the
kernel's doing, orphans of children become ours and are swept.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import time
import uuid

import psutil

from reknit.bus.bus import Bus, Received
from reknit.config import socket_folder
from reknit.config.home import Home, JobFolder, Mark, NodeRun
from reknit.config.settings import Settings, usable_cores
from reknit.events import DrainAsked, JobFinished, ModeSelected
from reknit.run.lifecycle import first_difference
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import ControlPlaneUnreachable, ReknitError, RunFailed, Unauthorized, UsageError
from reknit.runtime.telemetry import environment

from . import output, process_supervisor, rendezvous, torchrun_flags
from .control_plane import ControlPlane
from .host_list_reporter import HostReader
from .job_reader import LIVES, answering, run_service
from .local_addresses import route_to
from .observer import Observer
from .outcome import Ending, in_short, last_words, lines, proof_of_ledger, what_next
from .output import Colour, Screen
from .preemption import Notices
from .preflight import check_transport, crowded
from .run_record import record_completion
from .run_spec import (
    AGENT,
    Order,
    PlaneAt,
    agent_program,
    key_for,
    order_of,
    plane_of,
    random_name,
    take_secret,
    workers_of,
)
from .submission import enter
from .user_script import find

LAUNCHER = "launcher"
_LOOK = 0.25  # seconds between two looks at how things are
_HEAR_THE_END = 5.0  # seconds to wait for `job.finished` after the agent has ended
_LINGER = 10.0  # seconds that the launcher that keeps the broker waits for other nodes to end after the job is over
_SAVED = 10.0  # seconds to wait, once all have ended, for a checkpoint of which files are written
_MARGIN = 10.0  # seconds beyond its own grace that an agent may take to end
_TELLS_THE_END = ("job", "node", "worker", "world", "checkpoint")
"""Areas of the log that the summary of a run needs: all but its steps."""


def run_node(settings: Settings, script: str, args: tuple[str, ...]) -> int:
    """Validate the command, take part in the job as one node, and return the exit code of `reknit run`."""
    flags = torchrun_flags.interpret(settings, unique_id=str(uuid.uuid4()))
    for note in flags.notes:
        output.note(note)
    found = find(script, args, module=flags.module, no_python=flags.ranks.no_python)
    socket_folder.check()
    home = Home.at(settings.control.home)
    secret = take_secret(settings)
    meeting = None
    if flags.rendezvous is not None:
        meeting = rendezvous.locate(flags.rendezvous, job=flags.job, secret=secret, home=home, host=settings.node.host)
    folder = home.job(meeting.job if meeting else flags.job or random_name(found.stem))
    unknown = not folder.path.exists()
    launch = None
    with contextlib.ExitStack() as stack:
        if flags.job and not settings.job.job and settings.job.nnodes.most == 1:
            # As with torchrun, single-node commands that share an --rdzv-id are independent of each other.
            folder.make()
            if not stack.enter_context(folder.reserve()):
                folder, unknown = home.job(random_name(flags.job)), True
        at = plane_of(settings, home, folder, meeting)
        key = key_for(home, at, folder.name)
        if key is not None:
            os.umask(0o077)  # checkpoints, cached data, logs: of this process and all that it starts
        folder.make()
        screen = Screen()
        try:
            order = order_of(settings, flags, found, folder, secret=secret, key=key, meeting=meeting)
            launch = Launch(order, folder, at, screen)
            return asyncio.run(launch.run())
        finally:
            screen.close()
            # If no run started, `reknit status` must not find a job. Another node may share the directory, though.
            if unknown and not (launch and launch.taking_part) and not folder.controlled:
                shutil.rmtree(folder.path, ignore_errors=True)


class Launch:
    """One run of this process's own."""

    def __init__(self, order: Order, folder: JobFolder, plane_at: PlaneAt, screen: Screen) -> None:
        self._order = order
        self._folder = folder
        self._at = plane_at
        self._screen = screen
        self._node = order.node
        self._spec = order.spec
        self._keeper = process_supervisor.ProcessSupervisor(self._noticed, self._said_by_agent)
        self._plane = ControlPlane(plane_at.folder, folder, self._keeper, self._say, standby=plane_at.standby)
        hosts = order.hosts
        self._hosts = HostReader(hosts, every=order.here.discover_every, say=self._say) if hosts is not None else None
        self._bus: Bus | None = None
        self._seen = Observer(order.job, screen, self._plane)
        self._submitted = False
        self._notices = Notices(order.here.preempt_file, order.here.preempt_url, self._say)
        self._notice = ""  # why the machine is taken away, if anybody says so
        self._foretold = False  # that was said before a signal came
        self._signals: list[int] = []
        self._work: asyncio.Task[str] | None = None
        self._beside = Tasks()
        self._claims = contextlib.ExitStack()
        self._fatal = ""
        self._refused = 0
        """Exit code with which the agent said that it will never be let in."""
        self._agent_code = 0
        self._ended = ""
        self._unreached = process_supervisor.Unreached()
        self._began = time.monotonic()
        self._since = time.time()

    # --------------------------------------------------------------------------------------------------- the story

    async def run(self) -> int:
        """Run to the end; returns the exit code."""
        handled = {*self._order.ranks.stop_signals, *process_supervisor.USER_SIGNALS, signal.SIGHUP, signal.SIGQUIT}
        if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # The launcher was started with nohup.
            handled.remove(signal.SIGHUP)
        process_supervisor.stand_over(self._signalled)
        for number in handled:
            asyncio.get_running_loop().add_signal_handler(number, self._signalled, number)
        self._work = asyncio.create_task(self._whole())
        try:
            outcome = await self._work
        except asyncio.CancelledError:
            outcome = "stopped"
        finally:
            await self._end_all()
        return self._code(outcome)

    @property
    def taking_part(self) -> bool:
        """True once this run has begun the job or joined it."""
        return self._submitted

    async def _whole(self) -> str:
        self._notices.check()
        if self._hosts is not None:
            await self._hosts.check()
        await check_transport(self._order.spec.transport, self._node)
        bus = self._bus = await self._connect()
        entry = await enter(bus, self._order, self._folder, self._claims, self._screen)
        self._spec, self._node = entry.spec, entry.node
        self._seen.spec, self._seen.node = entry.spec, entry.node
        if entry.late is not None:
            await self._tell_the_end(bus, entry.late)
            return entry.late.outcome
        if self._spec.transport != self._order.spec.transport:  # a run that is joined has one already
            await check_transport(self._spec.transport, self._node)
        self._submitted = True
        workers = workers_of(self._spec, self._order.spec.nproc_per_node)
        if told := crowded(workers, usable_cores(), psutil.virtual_memory().available):
            self._say(told, True)
        if told := environment.trouble(os.environ):
            self._say(told, True)
        self._note()
        await bus.serve(run_service(self._order.job), self._node, self._answer)
        await bus.serve(run_service(self._order.job), LIVES, self._answer)
        await bus.follow(self._received, job=self._order.job)
        self._seen.live = True
        await self._seen.feel(bus)
        await self._plane.serve(bus)
        self._beside.start(self._plane.watch(bus, self._note))
        if self._hosts is not None:
            self._beside.start(self._hosts.tell(bus, self._seen, self._address))
        self._beside.start(self._heed_notice())
        if not self._signals:
            agent = agent_program(
                self._order,
                self._spec,
                node=self._node,
                endpoint=self._plane.endpoint,
                host=self._address,
                folder=self._folder,
            )
            await self._keeper.keep(agent, self._agent_is_done)
            self._note()
            await self._until_agent_ends(bus)
            if error := self._refusal():
                raise error  # the job is others': nothing is said to the log
        outcome, reason = await self._how_it_ended(bus)
        if outcome == "completed":
            await self._record_completion()
        await self._seen.find_offline_checkpoint()
        all_leave = outcome == "drained" and self._seen.leave_too(set(self._seen.status.nodes))
        self._ended = in_short(self._seen.status, "stopped" if all_leave else outcome)
        await self._close(bus, outcome, reason)
        return outcome

    async def _connect(self) -> Bus:
        """Start or find the broker, and connect to it."""
        meeting, source = self._at.meeting, f"{LAUNCHER}/{self._node}"
        if meeting is not None:
            bus = await rendezvous.connect(meeting, self._plane, source)
        else:
            if self._at.endpoint is not None:
                self._plane.use(self._at.endpoint)
            else:
                await self._plane.own_or_join("run", host=self._at.host, port=self._at.port)
            bus = await Bus.connect(self._plane.endpoint.acting_as("", self._order.job), source=source, timeout=5.0)
        if not self._plane.ours:
            self._folder.keep_endpoint(self._plane.endpoint)
        return bus

    def _received(self, received: Received) -> None:
        """Pass an event to the observer. Fail the run if it selects ring mode although this node's command differs."""
        self._seen.heard(received)
        event, run = received.event, self._spec.run
        if not isinstance(event, ModeSelected) or (event.run, event.mode) != (run, "ring"):
            return
        if difference := first_difference(self._spec, self._order.spec):
            assert self._bus is not None
            reason = f"ring mode needs the same command on all nodes, but node {self._node} differs in the {difference}"
            self._bus.post(self._order.job, JobFinished(run=run, outcome="failed", reason=reason))

    async def _tell_the_end(self, bus: Bus, end: JobFinished) -> None:
        """This node belongs to a run that is over: it has nothing to do, and says how that run ended."""
        for received in await bus.backlog(job=self._order.job, areas=_TELLS_THE_END):
            self._seen.heard(received)
        how = "was completed" if end.outcome == "completed" else "has ended"
        said = f"run {end.run} of job {self._order.job} {how} without this node: there is nothing left to do"
        self._screen.note(f"{said}; --resume never trains again from step 0", "")
        for text, colour in lines(Ending(end.outcome, end.reason, 0.0, self._seen.status, self._seen.failures)):
            self._screen.note(text, colour)

    async def _answer(self, _question: bytes) -> bytes:
        abandons = bool(self._signals) and self._seen.status.mode != "ring"
        return b"" if abandons or self._seen.status.finished is not None else self._spec.run.encode()

    @property
    def _address(self) -> str:
        """This node's address, as others reach it."""
        if self._at.meeting is not None:
            return self._at.meeting.address
        return self._order.here.host or route_to(self._plane.endpoint.url)

    # ------------------------------------------------------------------------------------------------------- agent

    async def _agent_is_done(self, code: int) -> bool:
        """True if this end of the agent's process is its proper one: then it is not started again."""
        if code == 0 or self._signals or self._fatal:
            return True
        if code in (UsageError.exit_code, Unauthorized.exit_code):
            self._refused = code  # it has said why: another agent has the node's name, or its credentials are wrong
            return True
        if not self._plane.ours and not self._seen.has_joined and self._unreached.ended(code):
            return True
        deadline = time.monotonic() + 1.0
        while code > 0 and time.monotonic() < deadline:
            if self._seen.farewell is not None or self._seen.status.finished is not None:
                return True  # it has said its farewell, or the job is over
            await asyncio.sleep(0.02)
        return False

    def _refusal(self) -> ReknitError | None:
        """Why this node's agent was never let in, if that is so."""
        if self._refused == Unauthorized.exit_code:
            return Unauthorized(
                f"the broker {self._plane.endpoint.url} refuses the credentials of node {self._node!r}",
                hint="check --nats: user and password, or the endpoint file of the job",
            )
        if self._refused:
            said = f"the agent of node {self._node!r} was refused by job {self._order.job!r}"
            return UsageError(said, hint="give this node another name with --node")
        if self._unreached.gone:
            return ControlPlaneUnreachable(
                f"the broker {self._plane.endpoint.url} is gone: this node never joined job {self._order.job}",
                hint="the job has probably just ended; start it again if not",
            )
        return None

    async def _until_agent_ends(self, bus: Bus) -> None:
        end = asyncio.create_task(self._keeper.end(AGENT))
        asked_at, connected_at = 0.0, time.monotonic()
        while not end.done():
            await asyncio.wait({end}, timeout=_LOOK - time.monotonic() % _LOOK)  # with the heartbeats
            self._seen.show()
            await self._seen.feel(bus)
            if self._signals and not asked_at:
                asked_at = time.monotonic()
                await self._leave(bus)
            elif asked_at and time.monotonic() - asked_at > 2 * self._order.here.grace + _MARGIN:
                self._say("the agent does not end: killing all that was started here", True)
                self._keeper.kill()
            if bus.connected or self._seen.status.mode == "ring":
                connected_at = time.monotonic()
            elif (meeting := self._at.meeting) and time.monotonic() - connected_at > meeting.rendezvous.timeout:
                self._fatal = f"the broker at {meeting.rendezvous} was unreachable for {meeting.rendezvous.timeout:g} s"
            if self._fatal and not self._keeper.stopping():
                self._keeper.signal(AGENT, signal.SIGTERM)
                asked_at = asked_at or time.monotonic()

    async def _heed_notice(self) -> None:
        """A notice is a SIGTERM that comes earlier."""
        said = await self._notices.wait()
        if not self._signals:
            self._notice, self._foretold = said, True
            self._signals.append(signal.SIGTERM)

    @property
    def _asked_by(self) -> str:
        """What asked us to stop, empty if nothing has."""
        return self._notice or (signal.Signals(self._signals[0]).name if self._signals else "")

    async def _leave(self, bus: Bus) -> None:
        # An agent that is still starting has no ranks, and ignores some of the other signals.
        self._keeper.signal(AGENT, self._signals[0] if self._seen.has_joined else signal.SIGTERM)
        self._notice = self._notice or await self._notices.look()
        if self._notice and self._seen.has_joined:  # the others read there why it goes
            bus.post(self._order.job, DrainAsked(target=self._node, reason=self._notice))
        others = sorted(await self._others(bus))
        within = f"up to {self._order.here.grace:g} s; {'Ctrl-C' if self._foretold else 'once more'}: at once"
        if self._seen.status.mode != "ring":
            rest = f"; the ranks on {', '.join(others)} restart when enough nodes are available" if others else ""
            if others and self._plane.ours:
                rest += " and the broker, which runs on this node, is reachable"
            limit = f"they have {self._order.here.grace:g} s to save and exit; pressing Ctrl-C now kills them"
            self._say(f"{self._asked_by}: stopping the ranks on this node ({limit}){rest}", False)
        elif len(others) >= self._spec.min_nodes:
            self._say(f"{self._asked_by}: this node drains, {', '.join(others)} go on ({within})", False)
        else:
            rest = f"; {', '.join(others)} wait for more" if others else ""
            self._say(f"{self._asked_by}: stopping, after a checkpoint of the last step{rest} ({within})", False)

    async def _others(self, bus: Bus) -> set[str]:
        nodes = [n.node for n in self._seen.status.nodes.values() if n.up and n.node != self._node]
        return await answering(bus, self._order.job, nodes) if nodes else set()

    # --------------------------------------------------------------------------------------------------------- end

    async def _how_it_ended(self, bus: Bus) -> tuple[str, str]:
        """The outcome and its reason; says it to the log if nobody else can."""
        code = await self._keeper.end(AGENT) if self._keeper.knows(AGENT) else 0
        others = await self._others(bus)
        if self._keeper.knows(AGENT) and not self._fatal:
            # scripts that never joined leave nobody a reason to say that the job is over
            alone = code == 0 and self._seen.status.terms is None
            patience = 0.3 if alone or self._signals else 1.0 if others else _HEAR_THE_END
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._seen.over.wait(), patience)
        finished = self._seen.status.finished
        self._agent_code = code
        if finished is not None:
            if code == 1:
                await self._hear_farewell()
            return finished.outcome, finished.reason
        if others:
            return ("drained" if code == 0 else "failed"), f"{', '.join(sorted(others))} go on with the job"
        said = last_words(
            self._seen.status,
            self._seen.failures,
            run=self._spec.run,
            node=self._node,
            code=code,
            asked=self._asked_by,
            fatal=self._fatal,
            farewell=self._seen.farewell,
        )
        if said.outcome != "stopped":  # nodes that leave end no run
            with contextlib.suppress(ReknitError):
                await bus.publish(self._order.job, said, id=f"finished/{self._spec.run}", deadline=3.0)
        return said.outcome, said.reason

    async def _record_completion(self) -> None:
        try:
            await asyncio.to_thread(record_completion, self._spec, self._order.job)
        except ReknitError as error:
            self._say(f"failed to mark the run as completed, so the same command may resume it: {error}", True)

    async def _hear_farewell(self) -> None:
        """The agent's farewell follows all that it and its workers said: then the failure is known."""
        deadline = time.monotonic() + _HEAR_THE_END
        while self._seen.farewell is None and time.monotonic() < deadline:  # noqa: ASYNC110  (told on the bus's side)
            await asyncio.sleep(0.02)

    async def _close(self, bus: Bus, outcome: str, reason: str) -> None:
        if self._plane.ours:
            await self._linger(bus, outcome)
        if outcome in {"completed", "stopped"}:
            await self._until_saved()
        readable = outcome != "drained" and bus.connected
        proof = await proof_of_ledger(bus, self._order.job, self._say) if readable else None
        await bus.flush(2.0)
        self._screen.status("")
        seen, seconds = self._seen, time.monotonic() - self._began
        ending = Ending(outcome, reason, seconds, seen.status, seen.failures, proof, self._agent_code)
        for text, colour in [*lines(ending), *what_next(seen.status, outcome)]:
            self._screen.note(text, colour)

    async def _linger(self, bus: Bus, outcome: str) -> None:
        """The broker is ours: other nodes that are just ending, or leave with us, still need it."""
        deadline = time.monotonic() + (self._order.here.grace if outcome == "drained" else _LINGER)
        while time.monotonic() < deadline and (others := await self._others(bus)):
            if outcome == "drained" and not self._seen.leave_too(others):
                return  # they go on, and one of them keeps the broker from now on
            await asyncio.sleep(_LOOK)

    async def _until_saved(self) -> None:
        """The last checkpoint's files are written: it is soon committed, or known to have failed."""
        deadline = time.monotonic() + _SAVED
        while self._seen.status.saving.begun and time.monotonic() < deadline:  # noqa: ASYNC110  (told on the bus's side)
            await asyncio.sleep(0.02)

    async def _end_all(self) -> None:
        await self._beside.stop()
        bus = self._bus
        if bus is not None:
            with contextlib.suppress(ReknitError):
                await bus.close()
        await self._keeper.stop(0.0 if len(self._signals) > 1 else 5.0)
        self._plane.stop()
        self._claims.close()
        if self._submitted:
            self._folder.note(None, self._node, ended=self._ended)
        for pid in process_supervisor.sweep():
            self._say(f"PID {pid} could not be ended: it hangs in the kernel", True)

    def _code(self, outcome: str) -> int:
        if outcome == "completed":
            # the script's own end counts too: a final save or evaluation that raised
            return RunFailed.exit_code if self._agent_code == 1 else 0
        if self._signals:
            return 128 + self._signals[0]
        codes = {"failed": RunFailed.exit_code, "stopped": 128 + signal.SIGTERM, "drained": 0}
        return codes[outcome]

    # ---------------------------------------------------------------------------------------------------- callbacks

    def _signalled(self, number: int) -> None:
        if number == signal.SIGHUP and (self._seen.status.mode if self._seen.status.run else self._spec.mode) == "ring":
            return
        if number not in self._order.ranks.stop_signals:
            if self._seen.has_joined:
                self._keeper.signal(AGENT, number)
            return
        if self._signals and number not in (signal.SIGINT, signal.SIGTERM):
            return  # A closing terminal, for example, sends SIGHUP twice. That must not shorten the grace period.
        if self._foretold and number == signal.SIGTERM:
            return  # what the notice said comes true: nobody is in more of a hurry
        self._signals.append(number)
        if len(self._signals) > 1:
            self._say("at once: killing all that was started here", True)
            self._keeper.kill()
        if not self._submitted or len(self._signals) > 1:
            assert self._work is not None
            self._work.cancel()

    def _noticed(self, notice: process_supervisor.Notice) -> None:
        if notice.what in {"died", "given up"}:
            self._say(str(notice), True)
        if notice.what == "given up" and notice.name in {AGENT, "membership"}:
            self._fatal = str(notice)
        if notice.what == "started" and self._seen.live:
            self._note()

    def _said_by_agent(self, _name: str, error: bool, said: list[str]) -> None:
        for text in said:
            (self._screen.err if error else self._screen.out)(text)

    def _say(self, text: str, warning: bool) -> None:
        colour: Colour = "yellow" if warning else ""
        self._screen.note(text, colour)

    def _note(self) -> None:
        """Enter what runs here into run.json."""
        marks = (*self._plane.marks, *self._keeper.marks)
        run = NodeRun(
            node=self._node,
            run=self._spec.run,
            launcher=Mark.of(os.getpid(), LAUNCHER),
            children=marks,
            script=self._order.spec.script,
            since=self._since,
        )
        self._folder.note(run, self._node, self._spec.checkpoint_dir)
