"""With ``--predict-failures act``, a rank that leaks memory is restarted before it runs out."""

from __future__ import annotations

from harness.sandbox import WITH_TORCH, Sandbox, until_or_exit, with_memory_limit
from support.runs.local_job import LocalJob
from support.runs.state_steps import assert_each_step_ran_once, long_state_script

FLAGS = ("--nnodes=2", "--predict-failures=act")
MEMORY_LIMIT = with_memory_limit(900)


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
