"""The provider that this monitor has, selected by the setting `provider`, and what it is asked for."""

from __future__ import annotations

from reknit.bus.bus import Bus
from reknit.config.settings import MonitorSettings
from reknit.events import DrainAsked
from reknit.runtime import log
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import ReknitError, UsageError
from reknit.runtime.formatting import counted

from .command import Command
from .kubernetes import Kubernetes
from .local import Local
from .provider import Provider, Wanted
from .slurm import Slurm

_log = log.get("provider")


class Provision:
    """Has the provider start and end nodes, while everything else goes on."""

    def __init__(self, settings: MonitorSettings) -> None:
        self._provider = provider_of(settings.provider)
        self._trusted = settings.provider_jobs.replace(",", " ").split()
        self.tasks = Tasks()  # questions to the provider that are under way

    def __bool__(self) -> bool:
        """True if there is a provider."""
        return self._provider is not None

    def serves(self, job: str, *, secured: bool) -> bool:
        """A new node runs whatever was submitted, with the monitor's rights: a key for one job does not give those."""
        return not secured or job in self._trusted

    def begin(self, bus: Bus, wanted: Wanted) -> None:
        """Ask for nodes; returns at once."""
        if not self.serves(wanted.job, secured=bool(bus.endpoint.key)):
            _log.warning(
                "no nodes are provided: the cluster is secured, and provider_jobs lacks the job", job=wanted.job
            )
        elif self._provider is not None:
            self.tasks.start(self._provide(bus, self._provider, wanted))

    @staticmethod
    async def _provide(bus: Bus, provider: Provider, wanted: Wanted) -> None:
        about = {"job": wanted.job, "nodes": wanted.nodes, "there": len(wanted.there)}
        try:
            too_many = await provider.provide(wanted)
            _log.info("nodes asked for", **about)
            enough = f"the job needs no more than {counted(wanted.nodes, 'node')}"
            for node in too_many:
                await bus.publish(wanted.job, DrainAsked(target=node, reason=enough))
        except (OSError, ReknitError) as error:
            _log.warning("the provider has no other number of nodes", **about, reason=str(error))


def provider_of(text: str) -> Provider | None:
    """Return the provider, None for an empty text.

    Raises:
        UsageError: there is none of that name, or it cannot work here.
    """
    kind, _, what = text.partition(":")
    match kind:
        case "":
            return None
        case "local" if not what:
            return Local()
        case "kubernetes":
            return Kubernetes(what)
        case "slurm":
            return Slurm(what)
        case "command" if what.strip():
            return Command(what)
    raise UsageError(
        f"the setting provider (REKNIT_PROVIDER) is {text!r}",
        hint="local, slurm:SCRIPT, kubernetes:job/NAME, kubernetes:statefulset/NAME, command:PATH",
    )
