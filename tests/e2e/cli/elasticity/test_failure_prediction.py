"""With ``--predict-failures act``, a worker that leaks memory is replaced before it runs out."""

from __future__ import annotations

from harness.sandbox import WITH_TORCH, Sandbox, until_or_exit
from support.runs.local_job import LocalJob
from support.runs.state_steps import assert_each_step_ran_once, long_state_script
from support.runs.step_notes import SCRIPT

LIMIT_MIB = 900
FLAGS = ("--nnodes=2", "--predict-failures=act")
MEMORY_LIMIT = {"REKNIT_MEMORY_LIMIT": str(LIMIT_MIB)}
LEAK = f'''
import ctypes
import signal

libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p
libc.malloc.argtypes = [ctypes.c_size_t]


def leak(ring):
    """Leak 2 MiB in worker a-0, and kill it at the limit as the kernel would."""
    if ring.id == "a-0":
        ctypes.memset(libc.malloc(2 << 20), 1, 2 << 20)
        pages = int(pathlib.Path("/proc/self/statm").read_text().split()[1])
        if pages * os.sysconf("SC_PAGE_SIZE") > {LIMIT_MIB} << 20:
            os.kill(os.getpid(), signal.SIGKILL)
'''
LEAKY = SCRIPT.replace("\nwith reknit.join(", f"{LEAK}\n\nwith reknit.join(").replace(
    "        optimizer.step()\n", "        optimizer.step()\n        leak(ring)\n"
)


def test_leaking_worker_is_replaced_without_interrupting_a_step(sandbox: Sandbox) -> None:
    job = LocalJob(sandbox, "j", script=LEAKY)
    job.up()
    for node in "ab":
        job.start_node(node, "--ring", *FLAGS, env=MEMORY_LIMIT)
    until_or_exit(
        sandbox.commands,
        lambda: any(step.worker == "a-1" for step in job.steps()),
        "the replacement",
    )
    job.wait_until_training({"a-1", "b-0"})
    (drain,) = job.events("job.drain")
    assert (drain["target"], drain["replace"], drain["alert"]) == ("a-0", True, "memory-low/a-0/1")
    assert job.wait_for_event("worker.exited")["code"] == 0
    assert job.events("ring.broken") == []
    assert all(world["planned"] for world in job.worlds()[1:])
    job.stop()
    job.check()


def test_leaking_rank_is_restarted_without_repeating_a_step(sandbox: Sandbox) -> None:
    script = long_state_script().replace("\nstate = ", "\nleaked = []\nstate = ")
    leak = "        if rank == 1 and len(leaked) == step:  # Only the first attempt leaks.\n"
    leak += "            leaked.append(b'x' * (6 << 20))\n"
    job = LocalJob(
        sandbox,
        "j",
        script=script.replace("        optimizer.step()\n", f"        optimizer.step()\n{leak}"),
    )
    job.up()
    for node in "ab":
        job.start_node(node, *FLAGS, env=MEMORY_LIMIT | WITH_TORCH)
    until_or_exit(
        sandbox.commands, lambda: len({step.pid for step in job.steps()}) == 4, "the restart", 0.5
    )
    (drain,) = job.events("job.drain")
    assert (drain["target"], drain["replace"], drain["alert"]) == ("b-0", True, "memory-low/b-0/1")
    assert [(world["planned"], world["restarts"]) for world in job.worlds()[1:]] == [(True, 0)]
    job.stop()
    assert_each_step_ran_once(job.steps())
