"""Tests for an agent whose broker is missing at startup, rejects its password, or goes down during
the run.
"""

import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from harness.waiting import until
from reknit._utils.errors import LogReplaced
from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import Broker
from reknit.events import (
    AgentJoined,
    AgentLeft,
    JobStopRequested,
    WorkerExited,
    WorkerStarted,
)
from support.agents import AgentUnderTest, agent, alive

FOREVER = "import time\nprint('runs', flush=True)\nwhile True:\n    time.sleep(0.05)\n"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    server = Broker(tmp_path / "broker", die_with_parent=True)
    server.start()
    try:
        yield server
    finally:
        server.stop()


def assert_exits_with(node: AgentUnderTest, code: int, text: str) -> None:
    assert node.wait() == code, node.output()
    assert text in node.output()
    below = node.descendants()
    assert not below


@pytest.mark.slow  # The agent waits 10 s for the broker.
def test_agent_exits_when_broker_is_unreachable(tmp_path: Path) -> None:
    with agent(Endpoint(url="nats://127.0.0.1:9"), tmp_path, FOREVER) as node:
        node.start()
        until(node.descendants, "the forkserver has started")
        below = [p.pid for p in node.descendants()]
        assert_exits_with(node, 75, "nats://127.0.0.1:9")
        until(lambda: not any(map(alive, below)), "all child processes have exited")


def test_agent_exits_on_sigterm_while_connecting(tmp_path: Path) -> None:
    with agent(Endpoint(url="nats://127.0.0.1:9"), tmp_path, FOREVER) as node:
        node.start()
        until(node.descendants, "the agent has started")
        node.signal(signal.SIGTERM)
        assert node.wait() in {143, -15}
        until(lambda: not node.descendants(), "all child processes have exited")


def test_agent_exits_when_password_is_wrong(broker: Broker, tmp_path: Path) -> None:
    wrong = msgspec.structs.replace(broker.endpoint, password="wrong")
    with agent(wrong, tmp_path, FOREVER) as node:
        node.start()
        assert_exits_with(node, 77, "credentials")


@pytest.mark.slow
def test_agent_replaces_worker_during_broker_outage(broker: Broker, tmp_path: Path) -> None:
    with agent(broker.endpoint, tmp_path, FOREVER, nproc=2) as node:
        node.submit().start()
        first, second = sorted((node.started(1), node.started(2)), key=lambda e: e.worker)
        node.register(first)
        until(lambda: node.output().count("runs") == 2, "both run")
        broker.kill()
        os.kill(first.pid, signal.SIGKILL)
        # The agent replaces the dead worker without the broker.
        until(lambda: node.output().count("runs") == 3, "the dead worker is replaced")
        assert alive(second.pid)
        node.wait_for_output("no connection to the broker: training and checkpoints continue")
        broker.start()
        node.wait_for_output("connected to a broker again after")
        exited = node.event(WorkerExited)
        assert (exited.worker, exited.code) == (first.worker, -9)
        assert node.started(3).worker == first.worker
        node.signal(signal.SIGTERM)
        assert node.wait() == 0
        assert node.events(AgentLeft)


@pytest.mark.slow
def test_agent_reports_unpublished_events_when_exiting_during_outage(
    broker: Broker, tmp_path: Path
) -> None:
    with agent(broker.endpoint, tmp_path, FOREVER) as node:
        node.submit().start()
        node.wait_for_output("runs")
        node.started()
        broker.kill()
        node.signal(signal.SIGTERM)
        assert node.wait() == 0
        assert "2 events of this node were not published" in node.output()


def test_agent_joins_again_when_its_run_is_opened_after_its_start(
    broker: Broker, tmp_path: Path
) -> None:
    with agent(broker.endpoint, tmp_path, FOREVER) as node:
        node.start()
        node.started()
        node.submit()
        assert node.event(AgentJoined, 2).is_reregistration


@pytest.mark.slow
def test_agent_registers_its_processes_when_a_new_log_continues_its_run(
    broker: Broker, tmp_path: Path
) -> None:
    with agent(broker.endpoint, tmp_path, FOREVER) as node:
        first = node.submit().start().event(WorkerStarted)
        broker.kill()
        shutil.rmtree(tmp_path / "broker" / "jetstream")
        broker.start()
        with contextlib.suppress(LogReplaced):
            node.publish(JobStopRequested(reason="this concerns another run"))
        node.submit()
        assert node.event(AgentJoined).is_reregistration
        assert node.event(WorkerStarted) == first
        assert not node.events(AgentLeft)
