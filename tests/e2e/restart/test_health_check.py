"""A spare replaces a node that fails its health check."""

from __future__ import annotations

import os
import signal

from harness.events import job_events
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from support.launcher_comparison import forking_torchrun, result_line, run, start
from support.restart_jobs import IDLE_SCRIPT, JOB, RestartJob, wait_for_worker_process


def node_flags(node: str) -> list[str]:
    check = f"echo >> checks-{node}; if test -e broken-{node}; then echo GPU 5 is lost; exit 3; fi"
    return ["--nnodes=2", f"--node={node}", f"--health-check={check}"]


def test_spare_replaces_unhealthy_node(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox, IDLE_SCRIPT)
    job.start_node("--max-restarts=3", *node_flags("a"))
    wait_for_worker_process(sandbox, JOB, "a-0")
    events = job_events(sandbox, JOB, follow=True)
    events.wait_for("node.ready", node="a")
    job.start_node("--max-restarts=3", *node_flags("b"))
    ranks = job.ranks(0, 2)
    job.start_node("--max-restarts=3", *node_flags("c"))
    events.wait_for("node.ready", node="c")

    sandbox.open("broken-b")
    os.kill(ranks[1]["pid"], signal.SIGKILL)
    alert = events.wait_for("monitor.alert", alert="node-quarantined", subject="b")
    assert alert["details"] == "GPU 5 is lost"
    job.ranks(1, 2)
    job.finish(*job.launchers.values())

    worlds = events.of("world.changed", status="running")
    nodes = [[member["node"] for member in world["members"]] for world in worlds]
    assert nodes == [["a", "b"], ["a", "c"]]
    assert [(sandbox.directory / f"checks-{name}").read_text() for name in "ac"] == ["\n", "\n"]


def test_job_completes_when_the_health_check_removes_the_node_with_a_recurring_nan(
    sandbox: Sandbox,
) -> None:
    def node(name: str, **fault: str) -> Command:
        launcher = [*REKNIT, "run", "--job=checked", "--max-restarts=0", *node_flags(name)]
        return start(sandbox, launcher, "state_on_device", "", DEVICE="cpu", **WITH_TORCH, **fault)

    expected = run(
        sandbox, forking_torchrun(2), "state_on_device", "", DEVICE="cpu", WITHOUT_STATE="1"
    )
    nodes = [node("a")]
    wait_for_worker_process(sandbox, "checked", "a-0")
    events = job_events(sandbox, "checked", follow=True)
    nodes.append(node("b", NAN_AT="10", NAN_MARKER="broken-b"))
    assert events.wait_for("job.numerical_fault", outcome="recurred")["fault"]["step"] == 11
    events.wait_for("node.unhealthy", node="b")
    nodes.append(node("c"))
    assert [one.wait() for one in nodes] == [0, 0, 0], [one.shown for one in nodes]
    assert result_line(nodes[0].out) == result_line(expected.out)
    assert (sandbox.directory / "checks-a").read_text() == "\n\n"
    assert not (sandbox.directory / "saved-by-handler").exists()
    sandbox.assert_no_processes()
