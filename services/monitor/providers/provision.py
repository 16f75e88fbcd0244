"""Creates the node provider that the `provider` setting selects, and sends requests to it."""

from __future__ import annotations

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError, UsageError
from reknit._utils.formatting import format_count
from reknit.bus.bus import Bus
from reknit.config.settings import MonitorSettings
from reknit.events import DrainRequested

from .command import Command
from .kubernetes import Kubernetes
from .local import LocalProvider
from .provider import Provider, ProviderRequest
from .slurm import Slurm

_log = log.get("provider")


class Provisioner:
    """Sends scaling requests to the configured node provider in the background."""

    def __init__(self, settings: MonitorSettings) -> None:
        self._provider = create_provider(settings.provider)
        self._trusted = settings.provider_jobs.replace(",", " ").split()
        self.tasks = Tasks()  # Provider requests in progress.

    def __bool__(self) -> bool:
        """Return whether a node provider is configured."""
        return self._provider is not None

    def serves(self, job: str, *, secured: bool) -> bool:
        """Return whether the provider may start nodes for `job`.

        A new node runs the submitted script with the monitor's privileges, which a job's
        credentials do not grant. In a secured cluster, the job must therefore be listed in the
        `provider_jobs` setting.
        """
        return not secured or job in self._trusted

    def request(self, bus: Bus, request: ProviderRequest) -> None:
        """Send a request to the node provider, without waiting for the result."""
        if not self.serves(request.job, secured=bool(bus.endpoint.key)):
            _log.warning(
                "not scaling nodes: in a secured cluster, the job must be listed in provider_jobs",
                job=request.job,
            )
        elif self._provider is not None:
            self.tasks.start(self._provide(bus, self._provider, request))

    @staticmethod
    async def _provide(bus: Bus, provider: Provider, request: ProviderRequest) -> None:
        fields = {
            "job": request.job,
            "nodes": request.nodes,
            "current_nodes": len(request.current_nodes),
        }
        try:
            surplus = await provider.provide(request)
            _log.info("requested nodes from the provider", **fields)
            reason = f"the job needs only {format_count(request.nodes, 'node')}"
            for node in surplus:
                await bus.publish(request.job, DrainRequested(target=node, reason=reason))
        except (OSError, ReknitError) as error:
            _log.warning("failed to scale nodes through the provider", **fields, reason=str(error))


def create_provider(text: str) -> Provider | None:
    """Create the node provider that a value of the `provider` setting describes.

    Return None for an empty string.

    Raises:
        UsageError: If the provider is unknown or cannot be used in this environment.
    """
    kind, _, argument = text.partition(":")
    match kind:
        case "":
            return None
        case "local" if not argument:
            return LocalProvider()
        case "kubernetes":
            return Kubernetes(argument)
        case "slurm":
            return Slurm(argument)
        case "command" if argument.strip():
            return Command(argument)
    raise UsageError(
        f"invalid provider setting (REKNIT_PROVIDER): {text!r}",
        hint=(
            "use local, slurm:SCRIPT, kubernetes:job/NAME, kubernetes:statefulset/NAME or "
            "command:PATH"
        ),
    )
