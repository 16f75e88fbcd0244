"""Receives and verifies the results of a catch-up stream. ``catch_up_server`` has the messages."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

from reknit._utils import msgpack_codec
from reknit._utils.large_buffers import Buffer
from reknit.network.links import peer_connection
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.driver import RingDriver

RollingHash = Callable[[int, Shape, Buffer], int]
"""Extends the rolling hash of the earlier results with the next result."""


class ResultReader:
    """A joining worker's position in the sequence of results, which outlasts each connection.

    Attributes:
        next_step: The step of the next result, or None if a new copy of the state is needed.
        chain: The rolling hash before that step.
    """

    def __init__(self, driver: RingDriver, rolling_hash: RollingHash) -> None:
        self.next_step: int | None = None
        self.chain = 0
        self._driver = driver
        self._rolling_hash = rolling_hash
        self._shape = driver.state.shape

    @property
    def last_step(self) -> int | None:
        """The step before `next_step`, which is how the messages express the position."""
        return None if self.next_step is None else self.next_step - 1

    def move_to(self, next_step: int, chain: int) -> None:
        """Expect the result of `next_step`, which must extend the rolling hash `chain`."""
        self.next_step = next_step
        self.chain = chain

    def forget_position(self) -> None:
        """Expect no result until `move_to` is called."""
        self.next_step = None

    def receive(self, sock: socket.socket, message: dict[str, Any]) -> Result:
        """Receive the bytes that follow a result's header. Raise `Broken` if it is not the next."""
        try:
            announced_size = int(message["bytes"])
            committed: Committed = msgpack_codec.decode(message["result"], Committed)
            if "shape" in message:
                self._shape = Shape.decode(bytes(message["shape"]))
        except (KeyError, TypeError, ValueError) as error:
            raise peer_connection.Broken(f"a result's header is malformed: {error}") from error

        size = self._shape.nbytes
        if committed.step != self.next_step or announced_size != size:
            raise peer_connection.Broken(
                f"received {message['bytes']} bytes for step {committed.step}, expected {size} "
                f"bytes for the step after {self.last_step}"
            )

        buffer = self._driver.pool.take(self._shape)
        try:
            peer_connection.receive_into(sock, buffer.data)
            chain = self._rolling_hash(self.chain, self._shape, buffer)
            if committed.decision.chain != self.chain or committed.chain != chain:
                raise peer_connection.Broken(
                    f"the result of step {committed.step} does not match the rolling hash"
                )
        except BaseException:
            self._driver.pool.give(buffer)
            raise

        self.move_to(committed.step + 1, committed.chain)
        return Result(buffer, committed, self._shape)
