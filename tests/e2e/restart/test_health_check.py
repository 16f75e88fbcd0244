"""A spare replaces a node that fails its health check."""

from __future__ import annotations

from harness.events import job_events
from harness.job import torchrun
from harness.sandbox import REKNIT, Command, Sandbox
from support.launcher_comparison import result_line, run, start
from support.restart_jobs import wait_for_worker_process

CHECK = "echo >> checks-{node}; if test -e broken-{node}; then echo GPU 5 is lost; exit 3; fi"


def test_spare_replaces_unhealthy_node_with_the_weights_of_torchrun(sandbox: Sandbox) -> None:
    def node(name: str) -> Command:
        flags = (
            "--job=checked",
            "--nnodes=2",
            f"--node={name}",
            f"--health-check={CHECK.format(node=name)}",
        )
        return start(
            sandbox, [*REKNIT, "run", *flags], "state_on_device", "", DEVICE="cpu", KILL_AT="11"
        )

    expected = run(sandbox, torchrun(2), "state_on_device", "", DEVICE="cpu", WITHOUT_STATE="1")
    nodes = [node("a")]
    wait_for_worker_process(sandbox, "checked", "a-0")
    events = job_events(sandbox, "checked", follow=True)
    nodes.append(node("b"))
    first = events.wait_for("world.changed", status="running")
    nodes.append(node("c"))
    events.wait_for("node.ready", 2, node="c")
    sandbox.open("broken-b")
    sandbox.open("kill")
    assert (
        events.wait_for("monitor.alert", alert="node-quarantined", subject="b")["details"]
        == "GPU 5 is lost"
    )
    second = events.wait_for("world.changed", 2, status="running")
    sandbox.open("finish")
    assert [one.wait() for one in nodes] == [0, 0, 0], [one.shown for one in nodes]
    assert [[member["node"] for member in world["members"]] for world in (first, second)] == [
        ["a", "b"],
        ["a", "c"],
    ]
    assert [(sandbox.directory / f"checks-{name}").read_text() for name in "ac"] == ["\n", "\n"]
    assert "resume verified" in nodes[0].shown
    assert result_line(nodes[0].out) == result_line(expected.out)
    sandbox.assert_no_processes()


def test_job_completes_when_the_health_check_removes_the_node_with_a_recurring_nan(
    sandbox: Sandbox,
) -> None:
    def node(name: str, **fault: str) -> Command:
        flags = (
            "--job=checked",
            "--nnodes=2",
            f"--node={name}",
            f"--health-check={CHECK.format(node=name)}",
        )
        return start(
            sandbox,
            [*REKNIT, "run", "--max-restarts=0", *flags],
            "state_on_device",
            "",
            DEVICE="cpu",
            **fault,
        )

    expected = run(sandbox, torchrun(2), "state_on_device", "", DEVICE="cpu", WITHOUT_STATE="1")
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
