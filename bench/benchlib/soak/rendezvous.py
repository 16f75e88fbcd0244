"""A soak cluster whose nodes meet through the checkpoint directory."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

from msgspec.structs import replace

from benchlib.job import NAME
from benchlib.soak import object_store
from benchlib.soak.cluster import Cluster
from benchlib.soak.commands import wait_for
from reknit.bus.bus import Bus
from reknit.bus.url_file import UrlFile
from reknit.checkpoint.broker_records import DIRECTORY_GROUP, BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.config.child_process_env import Endpoint
from reknit.deploy.rendezvous import endpoint_at
from reknit.events import JobFinished

_POLL_INTERVAL = 0.5


class RendezvousCluster(Cluster):
    """The nodes and the object store.

    One node runs the control plane, and another node takes over if that *host* is lost. In ring
    mode, each node also runs a reduction server.

    Every replacement has an empty disk, so the sample ledger is lost with the host.
    """

    targets = frozenset({"worker", "standby", "agent", "node", "host", "store"})
    keeps_ledger = False

    def __init__(self, *args: Any) -> None:
        self._secret = secrets.token_hex(32)
        super().__init__(*args)
        self._url_file = UrlFile()

    async def start(self) -> Bus:
        """Start the job, and return a connection that follows its broker."""
        self.store_machine.start()
        await self.store.start(self.sandbox, self.directory)
        self._start_nodes()
        await wait_for("the first broker", self._locate_broker)
        return await Bus.connect(self._locate_broker(), source="soak", timeout=120.0)

    async def follow_broker(self) -> None:
        """Read the job's records until the task is canceled."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            await asyncio.to_thread(self._locate_broker)
            # The last broker may stop before this process has connected to it.
            if self.observer.length and not self.observer.finished:
                record = await asyncio.to_thread(RunRecords.at(object_store.URL, NAME).latest)
                if record and record.completed:
                    self.observer.finished = JobFinished(record.run, "completed", "")

    def _locate_broker(self) -> Endpoint | None:
        """Direct the connection to the latest broker, and return its endpoint."""
        record = BrokerRecords(object_store.URL, NAME, DIRECTORY_GROUP).latest()
        if record is None:
            return None
        if record != self.broker:
            self._timeline.log(f"{record.node} runs broker {record.number} at {record.address}")
        self.broker = record
        endpoint = endpoint_at(self._secret, NAME, record.address, record.server_name)
        self._url_file.write(endpoint.url)
        return replace(endpoint, url_file=self._url_file.path)

    def _control_plane_flags(self) -> tuple[str, ...]:
        return ("--reduction-servers=1",) if self.mode == "ring" else ()

    def _control_plane_env(self) -> dict[str, str]:
        return {"REKNIT_SECRET": self._secret}
