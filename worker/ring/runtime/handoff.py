"""Passes the protocol's next operation to the ring thread or to the training thread."""

from __future__ import annotations

import threading

from reknit.worker.ring.protocol import instructions as op


class OperationHandoff:
    """Tracks which thread runs the one outstanding operation. The driver's lock must be held.

    An operation takes one of three paths:

        queue -> take_queued            The ring thread runs it.
        lend -> borrow -> end_borrow    The training thread runs it, while the ring thread sleeps.
        lend -> revoke -> take_queued   The training thread must wait, or the links were aborted.

    The training thread issues the following operation before it calls `end_borrow`.

    Args:
        loan_ended: A condition of the driver's mutex, on which only the ring thread waits.
    """

    def __init__(self, loan_ended: threading.Condition) -> None:
        self._loan_ended = loan_ended
        # An all-reduce that the training thread has not started yet.
        self._lent_operation: op.AllReduce | None = None
        # The ID of the training thread while it runs an all-reduce.
        self._borrower_thread_id: int | None = None
        # An operation that the protocol has issued, and that the ring thread must run.
        self._next_operation: op.Operation | None = None

    @property
    def is_lent(self) -> bool:
        """Whether an all-reduce waits for the training thread."""
        return self._lent_operation is not None

    @property
    def borrower_thread_id(self) -> int | None:
        """The ID of the thread that is running a lent all-reduce, if any."""
        return self._borrower_thread_id

    def queue(self, operation: op.Operation) -> None:
        """Assign an operation to the ring thread."""
        self._next_operation = operation

    def take_queued(self) -> op.Operation | None:
        """Remove and return the ring thread's operation, if there is one."""
        operation = self._next_operation
        self._next_operation = None
        return operation

    def lend(self, operation: op.AllReduce) -> None:
        """Assign an all-reduce to the training thread."""
        self._lent_operation = operation

    def borrow(self) -> op.AllReduce:
        """Return the lent all-reduce, which the calling thread must run."""
        operation = self._lent_operation
        assert operation is not None
        self._borrower_thread_id = threading.get_ident()
        self._lent_operation = None
        return operation

    def end_borrow(self) -> None:
        """Wake the ring thread, unless the following operation is lent too."""
        self._borrower_thread_id = None
        if self._lent_operation is None:
            self._loan_ended.notify()

    def revoke(self) -> None:
        """Pass an unstarted all-reduce back to the ring thread."""
        if self._lent_operation is not None:
            self._next_operation = self._lent_operation
            self._lent_operation = None
            self._loan_ended.notify()

    def wait_for_loan_end(self) -> None:
        """Block the ring thread while an operation is lent or borrowed."""
        self._loan_ended.wait_for(lambda: not self.is_lent and self._borrower_thread_id is None)
