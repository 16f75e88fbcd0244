"""The joining worker's end of a catch-up stream. See ``catch_up_server`` for the messages."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

import msgspec
from reknit.network.links.peer_authentication import Hello

from reknit._utils import msgpack_codec
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.network.links.mutual_tls import MutualTls
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.driver import RingDriver

from .result_reader import ResultReader
from .state_transfer import MAX_REQUEST_BYTES


class StreamStart(msgspec.Struct, frozen=True):
    """The source's first message."""

    first_step: int = msgspec.field(name="from")
    chain: int  # The rolling hash of all results before that step.


class StreamEnd(msgspec.Struct, frozen=True):
    """The source's last message."""

    last_step: int = msgspec.field(name="end")
    generation: int  # The generation that admits this worker.


class CatchUpConnection:
    """Connects to one *source* at a time, which is the member that streams its results.

    One thread calls `request_stream` and then `receive_results` inside `open`. Any thread may call
    the other methods. Shutting down the socket makes the reading thread raise an error.

    Args:
        driver: Provides this worker's identity and credentials.
        reader: Decodes the results, and keeps the position from one stream to the next.
        is_cancelled: Returns whether a connection attempt must be abandoned.
    """

    def __init__(
        self, driver: RingDriver, reader: ResultReader, is_cancelled: Callable[[], bool]
    ) -> None:
        self._driver = driver
        self._reader = reader
        self._is_cancelled = is_cancelled

        self._lock = threading.Lock()  # Guards changes to the following attributes.
        self._sock: socket.socket | None = None
        self._source: Member | None = None  # Set after the authentication.
        self._is_streaming = False  # Set when the first step has been agreed.

    @contextlib.contextmanager
    def open(self, source: Member, generation: int) -> Iterator[None]:
        """Connect and authenticate, and close the socket when the context ends."""
        driver = self._driver
        context = driver.context
        hello = Hello(
            context.job, "feed", generation, driver.worker, driver.state.incarnation, source.worker
        )
        with peer_connection.connect(
            source,
            hello,
            context.secret,
            cancelled=self._is_cancelled,
            on_socket=self._register_socket,
            tls=MutualTls.of(context),
        ):
            with self._lock:
                self._source = source
            try:
                yield
            finally:
                with self._lock:
                    self._sock = None
                    self._source = None
                    self._is_streaming = False

    def _register_socket(self, sock: socket.socket) -> None:
        with self._lock:
            self._sock = sock
        if self._is_cancelled():  # An earlier `abort` has missed this socket.
            self.abort()

    def request_stream(self) -> StreamStart:
        """Request the results after the reader's position, and return where the source starts."""
        assert self._sock is not None
        peer_connection.send(self._sock, {"after": self._reader.last_step})
        reply = peer_connection.receive(self._sock, MAX_REQUEST_BYTES)
        start: StreamStart = msgpack_codec.typed(reply, StreamStart)
        return start

    def receive_results(self, on_result: Callable[[Result], None]) -> StreamEnd:
        """Pass each result to `on_result`, and return the message that ends the stream.

        Raises:
            Broken: If the source terminates the stream early, or ends it at the wrong step.
        """
        assert self._sock is not None
        with self._lock:
            self._is_streaming = True
        while True:
            message = peer_connection.receive(self._sock)
            if "result" in message:
                on_result(self._reader.receive(self._sock, message))
            elif "end" in message:
                end: StreamEnd = msgpack_codec.typed(message, StreamEnd)
                self._check_complete(end)
                return end
            elif "cut" in message:
                raise peer_connection.Broken(
                    f"the peer terminated the catch-up stream: {message['cut']}"
                )

    def _check_complete(self, end: StreamEnd) -> None:
        if end.last_step != self._reader.last_step:
            raise peer_connection.Broken(
                f"ended after step {end.last_step}, but the last received step is "
                f"{self._reader.last_step}"
            )

    @property
    def streaming_source(self) -> Member | None:
        """The member that is streaming results, if any."""
        with self._lock:
            return self._source if self._is_streaming else None

    def abort(self) -> None:
        """Shut down the socket, if there is one. The caller may hold the lock."""
        peer_connection.shutdown(self._sock)

    def abort_unless(self, is_valid_source: Callable[[Member], bool]) -> None:
        """Shut down an authenticated connection whose source is no longer valid."""
        with self._lock:
            if self._source is not None and not is_valid_source(self._source):
                self.abort()

    def leave(self) -> None:
        """Notify the source and shut down, so that the source does not wait for a reconnect."""
        with self._lock:
            if self._is_streaming and self._sock is not None:
                with contextlib.suppress(OSError):
                    peer_connection.send(self._sock, {"bye": True})
            self.abort()
