"""A worker that leaks is replaced before its memory is over: nobody is killed, no step is interrupted."""

from __future__ import annotations

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.jobs import PATIENCE, Job
from support.runs.step_notes import SCRIPT

MOST = 900
"""MiB that the node's workers may take: whoever takes more is killed, as the kernel would in a control group."""
LEAK = f'''
import ctypes
import signal

libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p
libc.malloc.argtypes = [ctypes.c_size_t]


def leak(ring):
    """Lose two megabytes, as a faulty library does, if this is the first worker of node a."""
    if ring.id == "a-0":
        ctypes.memset(libc.malloc(2 << 20), 1, 2 << 20)
        pages = int(pathlib.Path("/proc/self/statm").read_text().split()[1])
        if pages * os.sysconf("SC_PAGE_SIZE") > {MOST} << 20:
            os.kill(os.getpid(), signal.SIGKILL)
'''
LEAKY = SCRIPT.replace("\nwith reknit.join() as ring:", f"{LEAK}\n\nwith reknit.join() as ring:").replace(
    "        optimizer.step()\n", "        optimizer.step()\n        leak(ring)\n"
)


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_leak_on_one_worker(place: Place) -> None:
    job = Job(place, "j", script=LEAKY)
    job.up()
    for node in "ab":
        job.node(node, "--nnodes", "2", "--foresee", "act", "--memory", str(MOST))
    job.until_trains({"a-0", "b-0"})
    until(lambda: set(job.roles()) == {"a-1", "b-0"}, "a successor", PATIENCE)
    job.until_trains({"a-1", "b-0"})
    (asked,) = job.events("job.drain")
    assert (asked["target"], asked["replace"], asked["alert"]) == ("a-0", True, "memory-growth/a-0/1")
    assert "a-0 on a grows by" in asked["reason"]
    assert [e["code"] for e in job.events("worker.exited")] == [0]
    assert job.events("ring.broken") == []
    first, *rest = job.worlds()
    assert all(world["planned"] for world in rest), [w["reason"] for w in rest]
    assert first["members"]
    job.stop()
    job.check()


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_the_only_worker_of_a_job_is_replaced_too(place: Place) -> None:
    job = Job(place, "j")
    job.up()
    job.node("a")
    job.until_trains({"a-0"})
    place.call("drain", "a-0", "--replace", "--job", "j")
    job.until_trains({"a-1"})
    assert [e["code"] for e in job.events("worker.exited")] == [0]
    assert all(world["planned"] for world in job.worlds()[1:]), [w["reason"] for w in job.worlds()]
    job.stop()
    job.check()
