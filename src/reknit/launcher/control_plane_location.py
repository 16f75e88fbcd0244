"""Determines which broker a `reknit run` command uses or starts."""

from __future__ import annotations

import dataclasses

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, JobDirectory
from reknit.config.settings import Settings
from reknit.deploy import broker_lookup
from reknit.deploy.local_addresses import is_loopback
from reknit.deploy.rendezvous import RendezvousRole


@dataclasses.dataclass(frozen=True, slots=True)
class ControlPlaneLocation:
    """The location of the job's control plane, determined before any process is started.

    An external broker has only `endpoint`. An embedded broker has `directory`, `host` and `port`.
    A rendezvous has `rendezvous_role`, and also `directory` on a node that may start the broker.

    Attributes:
        endpoint: The broker of `--nats` or `reknit up`.
        directory: The directory whose broker is used or started.
        host: The listen address, if this launcher starts the broker. The default is loopback.
        port: The listen port; 0 selects one automatically.
        rendezvous_role: This node's role in the rendezvous of torchrun's flags.
    """

    endpoint: Endpoint | None = None
    directory: JobDirectory | None = None
    host: str = ""
    port: int = 0
    rendezvous_role: RendezvousRole | None = None


def locate_control_plane(
    settings: Settings, home: Home, directory: JobDirectory, rendezvous_role: RendezvousRole | None
) -> ControlPlaneLocation:
    """Determine which NATS broker a job uses.

    In order of precedence, this is the broker of a rendezvous, the broker given by `--nats`, the
    job's existing broker, the broker of `reknit up`, or a new broker. `--standalone` skips the
    broker of `reknit up`.
    """
    standalone = settings.torchrun.standalone
    if rendezvous_role is not None:
        store = directory if rendezvous_role.may_host else None
        return ControlPlaneLocation(directory=store, rendezvous_role=rendezvous_role)

    if settings.control.nats:
        if standalone:
            raise UsageError(
                "--standalone cannot be combined with --nats", hint="remove one of the two flags"
            )
        endpoint = broker_lookup.parse_endpoint(
            settings.control.nats, settings.control.nats_replicas
        )
        return ControlPlaneLocation(endpoint)

    embedded = ControlPlaneLocation(
        directory=directory, host=settings.node.host, port=settings.control.port
    )
    if _is_hosted_by_launcher(directory):
        return embedded
    shared = home.up.endpoint() if home.up.is_broker_locked else None
    if standalone or shared is None or _has_own_event_log(home, directory):
        _warn_of_loopback(settings)
        return embedded
    return ControlPlaneLocation(shared)


def _is_hosted_by_launcher(directory: JobDirectory) -> bool:
    """Return whether a local launcher, and not a read-only command, runs the job's broker."""
    if not directory.is_broker_locked:
        return False
    return not directory.holder().startswith(broker_lookup.READ_ONLY_HOLDER)


def _has_own_event_log(home: Home, directory: JobDirectory) -> bool:
    """Return whether an earlier run has stored the event log in the job's directory."""
    return broker_lookup.store_directory(home, directory) == directory


def _warn_of_loopback(settings: Settings) -> None:
    host = settings.node.host or "127.0.0.1"
    if settings.job.nnodes.maximum > 1 and is_loopback(host):
        output.note(
            "the broker listens only on 127.0.0.1; to let other machines join, add --host with "
            "this machine's address"
        )
