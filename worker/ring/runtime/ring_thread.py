"""The thread that performs the protocol's network operations.

The *owners* of a step are the workers that have slots in it. A *chain* is the rolling hash of all
results so far. A *ticket* is the sequence number of the last frame that reads a buffer on a link.

A result's buffer must not return to the driver's pool while a link may still read it:

* A committed result passes to the driver with its ticket.
* The buffer of an all-reduce that has not committed returns in `_close_links`.
* A buffer that was received with corrupt data never returns, and is garbage collected.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple, assert_never

from reknit.network.links.connect_neighbors import MembershipChangedError, Neighbors
from reknit.network.links.link import Link, LinkBroken

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError
from reknit._utils.large_buffers import Buffer
from reknit.events import Range, WorldChanged
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.process import cpu_priority
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.collective import all_reduce, recovery_collectives
from reknit.worker.ring.collective.local_gradients import LocalGradients
from reknit.worker.ring.collective.step_agreement import SaveActivity
from reknit.worker.ring.collective.transport import TcpTransport, Transport
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol import instructions as op
from reknit.worker.ring.protocol.recovery_plan import HandshakeReport
from reknit.worker.ring.protocol.tasks import Result

from .buffer_pool import host_buffer
from .driver import Network, RingDriver
from .joining.catch_up_client import CatchUpClient
from .joining.result_reader import RollingHash
from .joining.state_transfer import StateFetcher
from .ledger_wait import store_ledger
from .peer_servers import PeerServers

_route = functools.lru_cache(maxsize=16)(all_reduce.route)


class _ConfirmedOwners(NamedTuple):
    """Owners that are known to have the state, because each has computed a committed slot."""

    owners: tuple[Range, ...]
    # A rebuilt ring has a new link. Its workers may be new processes with the same names.
    incoming_link: Link | None


def _have_all_owners_computed(owners: tuple[Range, ...], *, used_slots: int) -> bool:
    """Return whether a committed step proves that all of its owners have the state.

    A short step may use only slots 0 to 2 of 8. An owner of slots 4 to 7 then computes nothing.
    """
    return owners[-1].first < used_slots


class RingThread(Network):
    """Performs the ring protocol's network operations, and owns the connections to peers.

    The thread takes one operation at a time from the driver, and sends the reply as an event.
    `StartCatchUp`, `FetchState` and `DrainLinks` have no reply. It never holds the driver's lock
    while it waits for a peer.

    To avoid a thread switch, the driver can *lend* an all-reduce to the training thread, which runs
    it after computing its slots. The ring thread sleeps meanwhile, so operations never overlap,
    and the fields that they change need no lock.

    The driver's methods and its buffer pool do their own locking. The driver holds its lock when it
    calls `can_lend`, `stream_result`, `restart_catch_up` and `_observe`, and may hold it when it
    calls `abort_links`, so these methods must not block.

    Args:
        transport: Performs the all-reduce. By default it uses the ring's own links.
        rolling_hash: The transport's function that extends the chain with a result.
        save_activity: Returns the progress of this worker's checkpoints, without blocking.
        prepare_copy: Reserves the memory for a joining worker's copy of the state.
        find_checkpoint: Returns the number of steps in the latest checkpoint that this worker can
            restore, or -1.
        script_handles_signals: Returns whether a signal could run the script's code on the training
            thread.
    """

    def __init__(
        self,
        driver: RingDriver,
        *,
        transport: Transport | None = None,
        rolling_hash: RollingHash = flat_layout.rolling_hash,
        save_activity: Callable[[], SaveActivity] = lambda: SaveActivity.IDLE,
        prepare_copy: Callable[[], object] = lambda: None,
        find_checkpoint: Callable[[], int] = lambda: -1,
        script_handles_signals: Callable[[], bool] = lambda: False,
    ) -> None:
        context = driver.context
        self._driver = driver
        self._transport = transport or TcpTransport()
        self._rolling_hash = rolling_hash
        self._save_activity = save_activity
        self._find_checkpoint = find_checkpoint
        self._script_handles_signals = script_handles_signals

        self.catch_up_client = CatchUpClient(driver, rolling_hash=rolling_hash)
        self._state_fetcher = StateFetcher(driver)
        self._servers = PeerServers(driver, prepare_copy)
        self.catch_up_server = self._servers.catch_up_server
        self.listener = self._servers.listener
        self.links = Neighbors(
            context, listener=self.listener, wait=driver.wait, membership_changed=driver.interrupted
        )
        # A link may still read these buffers until it is closed.
        self._uncommitted_buffers: list[Buffer] = []
        # None unless the latest all-reduce has committed with gradients from all of its owners.
        self._confirmed_owners: _ConfirmedOwners | None = None
        self._thread = threading.Thread(target=self._run, name="ring", daemon=True)

    # -------------------------------------------------------------------- Called from other threads

    def start(self) -> None:
        """Start the thread that performs the ring protocol's network operations."""
        self._thread.start()

    def on_world(self, world: WorldChanged, trace: str = "") -> None:
        """Pass a membership change to the protocol and to the servers that answer peers."""
        self._servers.on_world(world)
        self._driver.handle_event(ev.MembershipChanged(world, trace))

    def hand_over(self, timeout: float) -> None:
        """Wait up to `timeout` seconds to send pending data and ledger records before an exit."""
        deadline = time.monotonic() + timeout
        ledger = self._driver.ledger
        if (following := self.links.following) is not None:
            following.drain(timeout)
        with self._driver.lock:  # A flush of the ring thread must not overtake these records.
            ledger.flush()
        self._driver.wait_until(lambda: ledger.empty, deadline - time.monotonic())

    def close(self) -> None:
        """Stop all threads and release all resources. This method is idempotent."""
        # The ring thread must exit first, because its operations use the resources below.
        self._driver.handle_event(ev.Closed())
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join()
        self.catch_up_client.stop()
        self.catch_up_server.close()
        self._state_fetcher.stop()
        self._transport.close()
        self._close_links()
        self._servers.close()

    def abort_links(self, before: int | None) -> None:
        """Abort the ring links of the generations earlier than `before`, or all if it is None."""
        self.links.abort(before)

    def restart_catch_up(self) -> None:
        """Make this joining worker restart its catch-up with a new copy of the training state."""
        self.catch_up_client.invalidate_state()

    def stream_result(self, result: Result) -> None:
        """Queue a committed result for the joining workers that catch up from this worker."""
        self.catch_up_server.stream_result(result)

    def can_lend(self, operation: op.AllReduce) -> bool:
        """Return whether the training thread may run an all-reduce.

        All of the following must hold:

        * The owners are confirmed. A new owner may still need a copy of the state, which the
          training thread could not make while it waits for that owner's gradients.
        * The transport needs complete slots. Otherwise the ring thread can make progress while the
          training thread still computes.
        * This worker has slots. Otherwise it only forwards its peers' data, which the ring thread
          can do without waiting for the script.
        * The script has no signal handler, whose exception could interrupt a commit.
        """
        if self._confirmed_owners != _ConfirmedOwners(operation.owners, self.links.previous):
            return False
        if not self._transport.needs_complete_slots:
            return False
        return self._driver.state.has_slots and not self._script_handles_signals()

    def run_on_training_thread(self, operation: op.AllReduce) -> ev.ProtocolEvent:
        """Run an all-reduce on the calling thread, and return its result or its failure."""
        reply = self._reply_to(operation)
        assert reply is not None
        return reply

    # ----------------------------------------------------------------------------------- Operations

    def _run(self) -> None:
        driver = self._driver
        try:
            while True:
                operation = driver.next_operation()
                if isinstance(operation, op.Stop):
                    break
                if (reply := self._reply_to(operation)) is not None:
                    driver.handle_event(reply)
                self._download_for_joining_workers()
        except Exception as error:  # noqa: BLE001 - The training thread must raise any error instead of waiting forever.
            driver.handle_event(ev.Failed(error))
        finally:
            self.links.abort()

    def _reply_to(self, operation: op.Operation) -> ev.ProtocolEvent | None:
        """Perform an operation, and convert its cancellation or a broken link into an event."""
        try:
            return self._perform(operation)
        except MembershipChangedError:
            return ev.OperationCancelled()
        except LinkBroken as error:
            state = self._driver.state
            is_training_thread = threading.current_thread() is not self._thread
            is_exiting = state.error is not None or state.exit_reason is not None
            if is_training_thread and is_exiting:
                # The driver has aborted the links to release the training thread from a lent
                # all-reduce, so the neighbor is not at fault.
                return ev.OperationCancelled()
            return self._link_failed(error)

    def _download_for_joining_workers(self) -> None:
        """Copy the results that are queued for joining workers to the host, to free the device."""
        for result in self._driver.hold_streamed_results():
            host_buffer(result)
            self._driver.pool.drop_hold(result)

    def _perform(self, operation: op.Operation) -> ev.ProtocolEvent | None:  # noqa: C901, PLR0911, PLR0912 - One case each.
        match operation:
            case op.AllReduce():
                return self._all_reduce(operation)
            case op.StartCatchUp(members, generation, last_step):
                next_step = None if last_step is None else last_step + 1
                self.catch_up_client.follow(members, generation, next_step)
            case op.FinishCatchUp():
                return self._finish_catch_up(operation)
            case op.Connect():
                return self._connect(operation)
            case op.Handshake(rank, size, report):
                items = self._all_gather(rank, size, msgpack_codec.encode(report))
                return ev.ReportsReceived(
                    tuple(msgpack_codec.decode(item, HandshakeReport) for item in items)
                )
            case op.PrepareRestore():
                return self._prepare_restore(operation)
            case op.FetchState(sources, generation, min_step):
                self._state_fetcher.set_sources(sources, generation)
                self._state_fetcher.fetch(min_step)
            case op.SendResult(result):
                return self._send_result(result)
            case op.ReceiveResult():
                return self._receive_result(operation)
            case op.DrainLinks():
                self.links.drain()
            case op.StoreLedger():
                store_ledger(self._driver)
                return ev.LedgerWaitEnded()
            case op.GatherFinalDigests(rank, size, weights, state):
                items = self._all_gather(rank, size, [weights, state])
                return ev.FinalDigestsReceived(
                    tuple(
                        (int(peer_weights), int(peer_state)) for peer_weights, peer_state in items
                    )
                )
            case op.SendGoodbye(steps):
                self.links.bye(steps)
                return ev.GoodbyeSent()
            case op.Stop():
                pass
            case _:
                assert_never(operation)
        return None

    def _connect(self, operation: op.Connect) -> ev.Connected:
        """Replace the links of the previous ring with links to the new neighbors."""
        world = operation.world
        cpu_priority.restore()  # The other members now wait for this worker.
        self.catch_up_server.set_world(world)
        self._close_links()
        self.links.link(world.members, operation.incarnation, world.generation, operation.bypassed)
        return ev.Connected()

    def _finish_catch_up(self, operation: op.FinishCatchUp) -> ev.CatchUpFinished:
        cpu_priority.restore()  # The other members now wait for this worker.
        complete = False
        if operation.wait:
            complete = self.catch_up_client.wait_for_end(
                operation.members, operation.generation, self._driver.interrupted
            )
        self.catch_up_client.stop()
        return ev.CatchUpFinished(complete)

    def _all_reduce(self, operation: op.AllReduce) -> ev.AllReduceFinished:
        """Reduce one step. Unless it commits, its result buffer is kept until the links close."""
        driver = self._driver
        following = self.links.following
        self._confirmed_owners = None
        work = self._build_reduction(operation, following)
        try:
            decision, chain = self._transport.reduce(work)
        except ReknitError:
            self._uncommitted_buffers += [
                buffer for buffer in (work.result, work.buffers.open_block) if buffer is not None
            ]
            raise

        # The open block is the partial sum of a block of slots that the next worker continues. That
        # worker has received it, because the result exists.
        if work.buffers.open_block is not None:
            driver.pool.give(work.buffers.open_block)
        if not decision.commits:
            self._uncommitted_buffers.append(work.result)
        elif _have_all_owners_computed(operation.owners, used_slots=work.blocks.used):
            self._confirmed_owners = _ConfirmedOwners(operation.owners, work.previous)

        ticket = following.issued if following is not None else 0
        return ev.AllReduceFinished(
            decision, chain, work.result, work.shape, following, ticket, work.buffers.on_device
        )

    def _build_reduction(
        self, operation: op.AllReduce, following: Link | None
    ) -> all_reduce.Reduction:
        driver = self._driver
        state = driver.state
        return all_reduce.Reduction(
            step=operation.step,
            slots=state.config.slots,
            route=_route(operation.ring, operation.owners, driver.worker),
            previous=self.links.previous,
            following=following,
            chain=operation.chain,
            blocks=Blocks(state.config.block_size, state.used_slots(operation.step)),
            announce_shape=operation.announce_shape,
            gradients=LocalGradients(
                wait_for_sums=driver.wait_for_sums,
                own_shape=lambda: state.slot_shape,
            ),
            control=all_reduce.ControlCallbacks(
                requests=lambda: driver.wait_for_requests(self._observe),
                decide=driver.decide_step,
                weights_digest=driver.wait_for_idle_digest,
            ),
            buffers=all_reduce.ReductionBuffers(
                operation.shape, len(operation.ring), allocate=driver.pool.take
            ),
        )

    def _observe(self) -> ev.Observations:
        return ev.Observations(
            last_stored_step=self._driver.ledger.last_stored_step,
            saving=self._save_activity(),
            open_streams=len(self.catch_up_server.clients),
            interrupted_streams=self.catch_up_server.interrupted_streams,
        )

    def _all_gather(self, rank: int, size: int, item: object) -> list[Any]:
        return recovery_collectives.all_gather(
            rank, size, self.links.previous, self.links.following, item
        )

    def _prepare_restore(self, operation: op.PrepareRestore) -> ev.RestorePrepared:
        """Report the latest checkpoint, or None if none was requested, exists or is reachable."""
        self._state_fetcher.cancel()
        if operation.list_checkpoints:
            # Unreachable storage is no reason to lose the state in memory.
            with contextlib.suppress(ReknitError):
                if (step := self._find_checkpoint()) >= 0:
                    return ev.RestorePrepared(step)
        return ev.RestorePrepared(None)

    def _send_result(self, result: Result) -> ev.ResultSent | ev.ResultCorrupted:
        chain = self._rolling_hash(result.commit.decision.chain, result.shape, host_buffer(result))
        if chain != result.commit.chain:
            return ev.ResultCorrupted(chain)

        following = self.links.following
        assert following is not None
        ticket = recovery_collectives.send_result(
            following, result.commit, result.buffer, result.shape
        )
        self._driver.record_send(result, following, ticket)
        return ev.ResultSent()

    def _receive_result(self, operation: op.ReceiveResult) -> ev.ResultReceived:
        previous = self.links.previous
        following = self.links.following if operation.forward else None
        assert previous is not None
        committed, ticket, buffer, shape = recovery_collectives.receive_result(
            previous, following, operation.step, self._driver.pool.take
        )
        if self._rolling_hash(committed.decision.chain, shape, buffer) != committed.chain:
            # A link may still be forwarding the buffer, so it is left to the garbage collector.
            reason = f"diverged: the result of step {operation.step} was corrupted in transit"
            raise LinkBroken("previous", reason, diverged=True)
        return ev.ResultReceived(Result(buffer, committed, shape, following, ticket))

    def _link_failed(self, error: LinkBroken) -> ev.LinkFailed:
        following = self.links.following
        send_error = None if following is None else following.failure
        return ev.LinkFailed(
            error.side,
            error.reason,
            orderly=error.orderly,
            unmade=error.unmade,
            diverged=error.diverged,
            send_error=send_error,
        )

    def _close_links(self) -> None:
        self.links.close()
        self._driver.pool.give(*self._uncommitted_buffers)
        self._uncommitted_buffers.clear()
