"""A soak cluster without a separate control plane.

As under torchrun, the first node hosts the rendezvous.
"""

from __future__ import annotations

from benchlib.job import NAME
from benchlib.soak.cluster import Cluster
from benchlib.soak.machine import Machine
from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from reknit.deploy.rendezvous import derive_credentials

_PORT = 29400
_SECRET = "the soak test's own namespaces"  # noqa: S105


class RendezvousCluster(Cluster):
    """The nodes and the object store.

    The first node runs the control plane. In ring mode, each node also runs a reduction server.

    Every replacement has an empty disk, so the event log and the sample ledger are lost with the
    first node.
    """

    targets = frozenset({"worker", "standby", "agent", "node", "rendezvous", "store"})
    keeps_ledger = False

    async def start(self) -> Bus:
        """Start the job, and return a connection to its broker."""
        self.store_machine.start()
        await self.store.start(self.sandbox, self.directory)
        self._start_nodes()
        credentials = derive_credentials(_SECRET, NAME)
        endpoint = Endpoint(
            url=f"nats://{self._address}", user=credentials.user, password=credentials.password
        )
        return await Bus.connect(endpoint, source="soak", timeout=120.0)

    @property
    def _address(self) -> str:
        return f"{self.node_hosts[0].address}:{_PORT}"

    def _control_plane_flags(self) -> tuple[str, ...]:
        servers = ("--reduction-servers=1",) if self.mode == "ring" else ()
        return "--rdzv-backend=c10d", f"--rdzv-endpoint={self._address}", *servers

    def _control_plane_env(self) -> dict[str, str]:
        return {"REKNIT_SECRET": _SECRET}

    def _needs_replacement(self, node: Machine) -> bool:
        # Nodes that have not seen the end of the run wait for a broker, so a scheduler must still
        # replace its node.
        assert node.process is not None
        is_awaited = node.host is self.node_hosts[0] and any(
            other.is_running for other in self.with_role("node")
        )
        return super()._needs_replacement(node) or (is_awaited and node.process.returncode != 0)
