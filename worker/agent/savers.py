"""Starts a saver on each node that holds parts of a snapshot, so that the snapshot outlives the agents.

The agents use their snapshot connections for this, because the broker may have been lost or stopped.
``decision/saving.py`` decides when to save. See "Saving without the script" in docs/design/state.md.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.context import ForkServerProcess

import msgspec

from reknit.config.address import join
from reknit.config.child_process_env import AgentContext
from reknit.links.peer_connection import SILENCE
from reknit.runtime import msgpack_codec
from reknit.runtime.background_tasks import readable
from reknit.runtime.errors import ReknitError
from reknit.worker.process import agent_channel
from reknit.worker.restart import saver_process
from reknit.worker.restart.saver_process import SaverGroup
from reknit.worker.state.snapshots import transfer

from .decision.state import Post
from .ranks import Ranks
from .snapshot_store import SnapshotStore

_REPLY_TIMEOUT = 2.0  # Seconds after which the nodes save without an unresponsive one.
_RETRY_PAUSES = (1.0, 3.0, 8.0)
_RETRY_WINDOW = 90.0  # A save that fails after more seconds than this has already waited out an outage.


class _Probe(msgspec.Struct, frozen=True, tag=True):
    """Asks whether a node holds snapshots."""


class _Lead(msgspec.Struct, frozen=True, tag=True):
    """Asks the first of some nodes to start a saver on each of them, unless it has already done so."""

    addresses: dict[str, str]  # By node.
    after_failure: bool


class _Join(msgspec.Struct, frozen=True, tag=True):
    """Asks a node to start its saver."""

    group: SaverGroup


_Request = _Probe | _Lead | _Join
_Reply = int | None
"""The generation of the node's latest snapshot, or None if the node has none or declines the request."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Saver:
    """This node's saver. The result of its task is the reason for its failure, if any."""

    leader: str
    task: asyncio.Task[str | None]


class Savers:
    """Runs this node's saver, at the request of this agent or of another one.

    Args:
        context: The agent's configuration.
        snapshots: The node's snapshots.
        ranks: The node's ranks.
        fork: Runs a function in a new process that has imported torch.
        post: Publishes an event.
    """

    def __init__(
        self,
        context: AgentContext,
        snapshots: SnapshotStore,
        ranks: Ranks,
        fork: Callable[[Callable[[], None]], Awaitable[ForkServerProcess]],
        post: Callable[[Post], None],
    ) -> None:
        self._context = context
        self._snapshots = snapshots
        self._ranks = ranks
        self._fork = fork
        self._post = post
        self._loop = asyncio.get_running_loop()
        self._saver: _Saver | None = None  # None unless it is running.
        self._retry_pauses = list(_RETRY_PAUSES)
        self._has_given_up = False
        self._leading = asyncio.Lock()
        snapshots.on_request = self._on_request

    async def save(self, *, after_failure: bool) -> str | None:
        """Make sure that a checkpoint has the latest complete snapshot. Returns the reason if that has failed."""
        started_at = time.monotonic()
        await self._wait_for_saver()
        while not self._has_given_up and self._snapshots.is_unsaved(after_failure=after_failure):
            if (problem := await self._try_to_save(after_failure=after_failure)) is None:
                break
            if not self._retry_pauses or time.monotonic() - started_at > _RETRY_WINDOW:
                self._has_given_up = True
                return problem
            await asyncio.sleep(self._retry_pauses.pop(0))
        return None

    async def _try_to_save(self, *, after_failure: bool) -> str | None:
        peers = self._snapshots.peers
        generations = await self._request_all(peers.addresses, _Probe())
        if any(generation > peers.generation for generation in generations.values()):
            return None  # The job has trained without this node since.
        # Another node may have had the snapshot saved in the meantime.
        if not generations or not self._snapshots.is_unsaved(after_failure=after_failure):
            return None
        addresses = {node: peers.addresses[node] for node in generations}
        leader = min(addresses)
        if not await self._request_all({leader: addresses[leader]}, _Lead(addresses, after_failure), SILENCE):
            return f"node {leader} failed to start the save on all nodes"
        if self._saver is None and self._snapshots.is_unsaved(after_failure=after_failure):
            return "the save has failed, or has started without this node"
        return await self._wait_for_saver()

    async def _wait_for_saver(self) -> str | None:
        problem = None
        while (saver := self._saver) is not None:  # Another leader may replace the saver.
            await asyncio.wait([saver.task])
            problem = "a node stopped responding" if saver.task.cancelled() else saver.task.result()
        return problem

    async def _request_all(
        self, addresses: Mapping[str, str], request: _Request, seconds: float = _REPLY_TIMEOUT
    ) -> dict[str, int]:
        """Send a request to some nodes concurrently, and return the replies of those that accept it in time."""
        threads = ThreadPoolExecutor(max(1, len(addresses)), "reknit-save")
        encoded = msgpack_codec.encode(request)

        async def request_one(node: str) -> _Reply:
            if node == self._context.node:
                return await self._handle(request)
            send = functools.partial(transfer.call, self._context, node, addresses[node], encoded)
            reply: _Reply = None
            with suppress(OSError, ReknitError):
                data = await asyncio.wait_for(self._loop.run_in_executor(threads, send), seconds)
                reply = msgpack_codec.decode(data, _Reply)
            return reply

        try:
            replies = await asyncio.gather(*map(request_one, addresses))
        finally:
            threads.shutdown(wait=False)
        return {node: reply for node, reply in zip(addresses, replies, strict=True) if reply is not None}

    def _on_request(self, data: bytes) -> bytes:
        """Reply to another agent. This runs on the thread of its connection."""
        reply = asyncio.run_coroutine_threadsafe(self._handle(msgpack_codec.decode(data, _Request)), self._loop)
        return msgpack_codec.encode(reply.result(SILENCE))

    async def _handle(self, request: _Request) -> _Reply:
        if (latest := self._snapshots.latest()) is None:
            return None
        match request:
            case _Lead():
                async with self._leading:  # No requester gets a reply before its own saver has been started.
                    if self._saver is None and not await self._lead(request):
                        return None
            case _Join(group=group):
                # Nodes that disagree about an unresponsive node choose different leaders. The first name wins.
                if self._saver is not None and self._saver.leader < group.nodes[0]:
                    return None
                self._start(group, None)
        return latest[0]

    async def _lead(self, request: _Lead) -> bool:
        """Start a saver on each of the requested nodes, and return whether all of them have accepted."""
        listener = self._ranks.listen(0)
        store = join(*listener.getsockname()[:2])
        group = SaverGroup(tuple(sorted(request.addresses)), store, request.after_failure)
        task = self._start(group, listener)
        task.add_done_callback(lambda _: listener.close())
        others = {node: request.addresses[node] for node in group.nodes[1:]}
        have_joined = len(await self._request_all(others, _Join(group))) == len(others)
        if not have_joined:
            task.cancel()
            await asyncio.wait([task])
        return have_joined

    def _start(self, group: SaverGroup, listener: socket.socket | None) -> asyncio.Task[str | None]:
        if self._saver is not None:
            self._saver.task.cancel()
        task = asyncio.create_task(self._run(group, listener))
        task.add_done_callback(self._on_ended)
        self._saver = _Saver(group.nodes[0], task)
        self._ranks.announce_saver("running")
        return task

    def _on_ended(self, task: asyncio.Task[str | None]) -> None:
        if self._saver is not None and self._saver.task is task:
            self._saver = None
            has_succeeded = not task.cancelled() and task.result() is None
            self._ranks.announce_saver("succeeded" if has_succeeded else "failed")

    async def _run(self, group: SaverGroup, listener: socket.socket | None) -> str | None:
        latest = self._snapshots.latest()
        ours, theirs = agent_channel.pair()
        main = functools.partial(saver_process.main, self._context, group, self._ranks.attachment(), theirs, listener)
        process = None
        try:
            with theirs:
                process = await self._fork(main)
            problem = await self._receive_result(ours)
        except EOFError:
            return "the saver process exited unexpectedly"
        except OSError as error:
            return f"failed to start the saver process: {error}"
        finally:
            ours.close()
            if process is not None:
                process.kill()
        if problem is None:
            self._snapshots.mark_saved(latest, after_failure=group.after_failure)
        return problem

    async def _receive_result(self, channel: socket.socket) -> str | None:
        while True:
            await readable(channel)
            match agent_channel.receive(channel)[0]:
                case agent_channel.CheckpointEnded(event=event):
                    self._post(Post(event, f"{event.checkpoint}-ended"))
                case agent_channel.SaverEnded(problem=problem):
                    return problem
