"""Connects a launcher to an external, embedded or rendezvous broker."""

from __future__ import annotations

from reknit.bus.bus import Bus
from reknit.config.child_process_env import ROLE_OF_KEY
from reknit.deploy import rendezvous
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.local_addresses import route_to

from .control_plane_location import ControlPlaneLocation
from .term_lease import broker_key


class BrokerAccess:
    """How this node reaches the broker. The addresses and `key` are known after `connect`."""

    def __init__(self, location: ControlPlaneLocation, plane: ControlPlane, node_host: str) -> None:
        self._location = location
        self._plane = plane
        self._node_host = node_host

    async def connect(self, job: str, source: str) -> Bus:
        """Start or find the broker, and connect to it."""
        location = self._location
        if location.rendezvous_role is not None:
            return await rendezvous.connect(location.rendezvous_role, self._plane, source)
        if location.endpoint is not None:
            self._plane.use_external_broker(location.endpoint)
        else:
            await self._plane.start_or_join(host=location.host, port=location.port)
        endpoint = self._plane.endpoint.acting_as(ROLE_OF_KEY, job)
        return await Bus.connect(endpoint, source=source, timeout=5.0)

    @property
    def is_external(self) -> bool:
        """Whether the broker runs independently of the job's launchers."""
        return self._location.endpoint is not None

    @property
    def address(self) -> str:
        """The broker's address, for messages."""
        role = self._location.rendezvous_role
        return self._plane.endpoint.url if role is None else str(role.rendezvous)

    @property
    def key(self) -> str:
        """The broker's identity in the lease of a term."""
        role = self._location.rendezvous_role
        if role is None:
            return broker_key(self._plane.endpoint.url)
        return broker_key(f"nats://{role.rendezvous}")

    @property
    def node_address(self) -> str:
        """The address at which other nodes can reach this node."""
        role = self._location.rendezvous_role
        if role is not None:
            return role.address
        return self._node_host or route_to(self._plane.endpoint.url)
