"""Runs a broker in a directory, and locks that directory for as long as the broker runs."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory

from . import broker_lookup
from .broker_files import BrokerCredentials
from .broker_watchdog import BrokerWatchdog
from .embedded_broker import Broker
from .notify import Notify

# Seconds to wait for the lock on the broker's directory.
_LOCK_TIMEOUT = 0.3


class BrokerIdentity(NamedTuple):
    """The endpoint and credentials that the nodes of a rendezvous know before the broker starts."""

    endpoint: Endpoint
    credentials: BrokerCredentials


class BrokerAddress(NamedTuple):
    """Where a broker listens, and how its clients connect."""

    # The interface to listen on. The default is the loopback interface.
    host: str = ""
    # The default is the broker's previous port, or else a free one.
    port: int = 0
    # None lets the broker determine its endpoint and credentials.
    identity: BrokerIdentity | None = None


@dataclasses.dataclass
class HostedBroker:
    """A running broker that this process has started with `try_start`."""

    broker: Broker
    directory: ControlDirectory
    endpoint: Endpoint
    _directory_lock: contextlib.ExitStack
    _watchdog: BrokerWatchdog | None = None

    @classmethod
    def try_start(
        cls, directory: ControlDirectory, holder: str, address: BrokerAddress, ping_interval: int
    ) -> HostedBroker | None:
        """Lock `directory` and start its broker. Return None if another process holds the lock.

        Args:
            directory: The directory with the broker's store.
            holder: The command that other processes report as the holder of the lock.
            address: Where the broker listens.
            ping_interval: Seconds between the broker's pings of its clients.
        """
        timeout = _LOCK_TIMEOUT
        if directory.holder().startswith(broker_lookup.READ_ONLY_HOLDER):
            # A read-only command releases the lock quickly, so wait for it.
            timeout = broker_lookup.READER_TIMEOUT

        identity = address.identity
        with contextlib.ExitStack() as lock:
            if not lock.enter_context(directory.lock_broker(holder, wait=timeout)):
                return None
            broker = broker_lookup.start_broker(
                directory,
                host=address.host,
                port=address.port,
                any_port=identity is None,
                credentials=None if identity is None else identity.credentials,
                ping_interval=ping_interval,
            )
            endpoint = broker.endpoint if identity is None else identity.endpoint
            return cls(broker, directory, endpoint, lock.pop_all())

    @property
    def storage_problem(self) -> str | None:
        """Why the broker cannot store events, if its watchdog has found that it cannot."""
        return self._watchdog.storage_problem if self._watchdog else None

    def attach_watchdog(self, notify: Notify, on_restart: Callable[[], None]) -> BrokerWatchdog:
        """Create the watchdog that restarts the broker. The caller must poll it."""
        self._watchdog = BrokerWatchdog(self.broker, self.directory, notify, on_restart)
        return self._watchdog

    def stop(self, notify: Notify) -> None:
        """Stop the broker gracefully and release the lock. This blocks if the storage hangs."""
        warning = self.broker.stop()
        if warning is not None:
            notify(warning, warning=True)
        self._directory_lock.close()
