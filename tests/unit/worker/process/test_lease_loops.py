"""Tests how a session tracks its lease loops."""

from reknit.worker.process.current_session import LeaseLoops


def test_nested_loops_both_release_their_shards() -> None:
    released = []
    loops = LeaseLoops()
    loops.open()
    loops.open()
    loops.close(lambda: released.append("inner"))
    assert loops.is_running

    loops.close(lambda: released.append("outer"))
    loops.release_shards()
    assert released == ["inner", "outer"]
