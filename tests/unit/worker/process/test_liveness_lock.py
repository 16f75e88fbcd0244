"""Tests of the values that a liveness lock shares."""

from reknit.worker.process.liveness_lock import LivenessLock


def test_values_are_readable_after_close() -> None:
    lock = LivenessLock.make()
    lock.step = 3
    lock.close_descriptor()
    lock.close()
    assert (lock.holder, lock.step) == (0, 3)
