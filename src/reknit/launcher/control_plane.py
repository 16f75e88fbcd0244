"""The control plane of one launcher: the broker and the services, those that are there and those it keeps itself.

A job's log lies where its first run put it: in the store of `reknit up`, or in one of the job's own. The broker over a
job's own store is kept by one launcher; the launchers of other nodes on this machine wait at its lock and take over the
moment it dies. A service that somebody else keeps and that falls silent is started here as well; two of a kind do no
harm.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import signal
import time
from collections.abc import Callable
from pathlib import Path

from reknit.bus.bus import Bus
from reknit.config import child_process_env
from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlFolder, JobFolder, Mark
from reknit.runtime.errors import ControlPlaneUnreachable, ReknitError
from reknit.security.key_file import read_key
from reknit.service_runner.service import INSTANCE, JOB, PING

from . import broker_lookup
from .embedded_broker import Broker, Credentials
from .job_reader import who_answers
from .process_supervisor import ProcessSupervisor, module

SERVICES = ("membership", "shards", "checkpoint", "monitor")
STANDBY = "membership-standby"
"""A second process of the first service: it decides too."""
PAGE_FILE = "monitor.port"
TOKEN_FILE = "monitor.token"  # noqa: S105 - a name
SILENCE = 3.0  # seconds that a service kept by somebody else may be silent until one is started here
HUNG = 10.0
"""Seconds that a service of ours may be silent, after it has once answered, until it is killed and started again."""
ASK_EVERY = 1.0
_ANSWER = 0.8
_JOINS_WITHIN = 10.0  # seconds that a broker which somebody else keeps has to answer
_TRACES = "REKNIT_TRACE_DIR"
_PORT_FILE = "REKNIT_MONITOR_PORT_FILE"
_TOKEN_FILE = "REKNIT_MONITOR_TOKEN_FILE"  # noqa: S105 - a name

Say = Callable[[str, bool], None]  # called with a remark and whether it is a warning


@dataclasses.dataclass(slots=True)
class _Service:
    heard: float
    ours: bool = False
    answered: bool = False


class ControlPlane:
    """Broker and services, kept for as long as the launcher lives."""

    def __init__(
        self,
        folder: ControlFolder | None,
        logs: ControlFolder,
        keeper: ProcessSupervisor,
        say: Say,
        *,
        standby: bool = False,
    ) -> None:
        self.folder = folder  # whose store the broker uses, None: a broker elsewhere, given by address
        self.ours = False  # True while this process keeps the broker
        self._logs = logs
        self._keeper = keeper
        self._say = say
        self._broker: Broker | None = None
        self._endpoint: Endpoint | None = None
        self._held = contextlib.ExitStack()
        self._names = (*SERVICES, STANDBY) if standby else SERVICES
        self._services = {name: _Service(time.monotonic()) for name in self._names}
        self._host = loopback()
        self._port = 0
        self._credentials: Credentials | None = None
        self._wrong = ""

    @property
    def endpoint(self) -> Endpoint:
        """Where the broker is; known after `open` or `own`."""
        assert self._endpoint is not None
        return self._endpoint

    @property
    def marks(self) -> tuple[Mark, ...]:
        """The broker's process, if it is ours."""
        pid = self._broker_pid
        return (Mark.of(pid, "broker"),) if pid else ()

    @property
    def _broker_pid(self) -> int | None:
        return self._broker.pid if self._broker else None

    @property
    def _page_file(self) -> Path:
        return self._logs.path / PAGE_FILE

    def page(self) -> tuple[str, bool]:
        """What a monitor that is kept here says of its page; see `page_of`."""
        return page_of(self._logs) if self._services["monitor"].ours else ("", False)

    def use(self, endpoint: Endpoint) -> None:
        """Use a broker that somebody else keeps."""
        self._endpoint = endpoint

    def configure(self, endpoint: Endpoint, host: str, port: int, credentials: Credentials) -> None:
        """Fix the address and the credentials of the broker, whichever process starts it."""
        self._endpoint, self._host, self._port, self._credentials = endpoint, host, port, credentials

    def own(self, who: str, *, host: str = "", port: int = 0, patient: bool = True) -> bool:
        """Become the keeper of the folder's broker and start it; False if another process is that.

        Must be called on the main thread: the kernel ends the broker with the thread that started it.
        """
        assert self.folder is not None
        self._host = host or self._host
        # somebody who only reads is soon done
        patience = broker_lookup.PATIENCE if patient and self.folder.holder().startswith(broker_lookup.READ) else 0.3
        if not self._held.enter_context(self.folder.control(who, wait=patience)):
            self._held.close()
            return False
        try:
            self._broker = broker_lookup.start_broker(
                self.folder,
                host=self._host,
                port=port or self._port,
                any_port=self._endpoint is None,
                credentials=self._credentials,
            )
        except BaseException:
            self._held.close()
            raise
        self.ours = True
        if self._credentials is None:
            self._endpoint = self._broker.endpoint
        self.folder.keep_endpoint(self.endpoint)
        return True

    async def own_or_join(self, who: str, *, host: str = "", port: int = 0) -> None:
        """Become the keeper of the folder's broker, or use that of the process that is."""
        assert self.folder is not None
        deadline = time.monotonic() + _JOINS_WITHIN
        while not self.own(who, host=host, port=port):
            endpoint = self.folder.endpoint()
            if endpoint is not None:
                with contextlib.suppress(ControlPlaneUnreachable):
                    bus = await Bus.connect(endpoint, source="launcher-look", timeout=1.0)
                    await bus.close()
                    self._endpoint = endpoint
                    return
            if time.monotonic() > deadline:
                raise ControlPlaneUnreachable(
                    f"the broker of {self.folder.path} does not answer although {self.folder.holder()} keeps it",
                    hint="try again, or end that process",
                )
            await asyncio.sleep(0.05)

    # ---------------------------------------------------------------------------------------------------- services

    async def serve(self, bus: Bus) -> None:
        """Start the services that are missing: all of them beside a broker of ours, else those that do not answer."""
        if self._is_guest:
            return
        there = set() if self.ours else await self._answering(bus)
        for name in self._names:
            if name not in there:
                await self._start(name)

    @property
    def _is_guest(self) -> bool:
        """True if another launcher hosts the rendezvous. That launcher runs the services for as long as the broker."""
        return self._credentials is not None and not self.ours

    @property
    def _may_serve(self) -> bool:
        return not self.endpoint.key or read_key(self.endpoint.key).role == "service"

    async def _start(self, name: str) -> None:
        if self._keeper.keeps(name):
            return
        state = self._services[name]
        if not self._may_serve:
            state.heard = math.inf  # said once, until it has answered again
            self._say(f"the service {name} does not answer, and this node's key may not run one", True)
            return
        state.ours, state.answered, state.heard = True, False, time.monotonic()
        env = {child_process_env.ENDPOINT: child_process_env.to_env(self.endpoint), _TRACES: str(self._logs.traces)}
        if isinstance(self.folder, JobFolder):  # a broker of the job's own: there are no others
            env[JOB] = self.folder.name
        if name == "monitor":
            self._page_file.unlink(missing_ok=True)
            env[_PORT_FILE] = str(self._page_file)
            env[_TOKEN_FILE] = str(self._logs.path / TOKEN_FILE)
            env["REKNIT_HOME"] = str(self._logs.home)  # where the workers' logs are
        kind, _, env[INSTANCE] = name.partition("-")
        await self._keeper.keep(module(name, f"reknit.services.{kind}", env, self._logs.logs / f"{name}.log"))

    async def _answering(self, bus: Bus) -> set[str]:
        return await who_answers(bus, {name: (name, PING) for name in self._names}, _ANSWER)

    async def all_answer(self, bus: Bus, within: float) -> list[str]:
        """Wait until every service answers; returns those that do not."""
        deadline = time.monotonic() + within
        missing = list(self._names)
        while missing and time.monotonic() < deadline:
            there = await self._answering(bus)
            missing = [name for name in self._names if name not in there]
        return missing

    # ------------------------------------------------------------------------------------------------------- watch

    async def watch(self, bus: Bus, moved: Callable[[], None]) -> None:
        """Keep broker and services alive until cancelled; `moved` is called when the broker is another process."""
        asked = time.monotonic()
        noted = self._broker_pid
        tended = asked
        pause = 0.1
        while True:
            await asyncio.sleep(0.25)
            if self._keeper.stopping():
                return
            try:
                if self._watch_broker():
                    # its services ended with the launcher that kept them
                    await self.serve(bus)
                if time.monotonic() - tended >= ASK_EVERY:
                    tended = time.monotonic()
                    self._tend()
                if self._broker_pid != noted:
                    noted = self._broker_pid
                    moved()
                pause = 0.1
            except ReknitError as error:
                self._say(f"the broker cannot be started again: {error}", True)
                await asyncio.sleep(pause)
                pause = min(5.0, pause * 2)
            if time.monotonic() - asked >= ASK_EVERY and bus.connected and not self._is_guest:
                await self._watch_services(bus)
                asked = time.monotonic()

    def _watch_broker(self) -> bool:
        """Start the broker again if it died; True if it was somebody else's until now."""
        if self.folder is None:
            return False
        if self.ours and self._broker is not None:
            if not self._broker.alive:
                self._say("the broker died; starting it again (training goes on meanwhile)", True)
                broker_lookup.wait_for_store(self.folder.store)
                self._broker.start()
            self._broker.reload()
            return False
        if self.folder.name == "up" or self.folder.controlled or not self.own("run", patient=False):
            return False
        self._say("the launcher that kept the broker is gone: this one keeps it now", False)
        return True

    def _tend(self) -> None:
        """Have a broker of ours that can store nothing started again once it can; each change is said once."""
        wrong = self._broker.tend() if self.ours and self._broker is not None else ""
        if wrong and wrong != self._wrong:
            self._say(wrong, True)
        self._wrong = wrong

    async def _watch_services(self, bus: Bus) -> None:
        there = await self._answering(bus)
        now = time.monotonic()
        if not bus.connected:
            there = set(self._names)  # nobody can answer: this says nothing about the services
        for name, state in self._services.items():
            if name in there:
                state.heard, state.answered = now, True
            elif not state.ours and now - state.heard >= SILENCE:
                if self._may_serve:
                    silent = f"{now - state.heard:.0f} s"
                    self._say(f"the service {name} has been silent for {silent}; starting one here", True)
                await self._start(name)
            elif state.ours and state.answered and now - state.heard >= HUNG and self._keeper.pid(name):
                self._say(f"the service {name} hangs; killing it, a new one takes over", True)
                state.heard, state.answered = now, False
                self._keeper.signal(name, signal.SIGKILL)

    # --------------------------------------------------------------------------------------------------------- end

    def stop(self) -> None:
        """End the broker politely and give the store back."""
        if self._broker is not None:
            self._broker.stop()
        self._held.close()

    def kill(self) -> None:
        """End the broker at once."""
        if self._broker is not None:
            self._broker.kill()


def page_of(folder: ControlFolder) -> tuple[str, bool]:
    """Return a message about the dashboard, empty until the monitor has started, and whether it is available."""
    try:
        said = (folder.path / PAGE_FILE).read_text().strip()
    except OSError:
        return "", False
    return (f"page: http://{join(loopback(), int(said))}/", True) if said.isdecimal() else (f"no page: {said}", False)
