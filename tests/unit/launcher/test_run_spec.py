"""Settings reach the submission and the agent."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

import msgspec
import pytest

from reknit._utils.errors import Unauthorized, UsageError
from reknit.config import child_process_env, torchrun_flags
from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.events import JobSubmitted
from reknit.launcher.preflight import find
from reknit.launcher.run_spec import (
    AgentCommand,
    LaunchSpec,
    agent_context,
    build_launch_spec,
    key_for,
)


def launch_spec(directory: Path, secret: str = "", /, **flags: Any) -> LaunchSpec:
    (directory / "train.py").touch()
    settings = resolve(flags, {}, directory)
    job_dir = Home.at(str(directory / "home")).job("job")
    job_dir.make()
    script = find(str(directory / "train.py"), (), module=False, no_python=False)
    interpreted = torchrun_flags.interpret(settings, unique_id="id")
    return build_launch_spec(settings, interpreted, script, job_dir, secret=secret)


def prepare(directory: Path, **flags: Any) -> tuple[JobSubmitted, str]:
    """Return the submission and the agent's configuration for a command with the given flags."""
    order = launch_spec(directory, **flags)
    endpoint = Endpoint(url="nats://127.0.0.1:1", system_user="system", system_password="hunter2")
    context = agent_context(order, order.spec, "n", endpoint, "127.0.0.1")
    return order.spec, child_process_env.to_env(context)


def test_options_reach_the_submission_and_the_agent(tmp_path: Path) -> None:
    spec, text = prepare(
        tmp_path,
        slots=6,
        checkpoint_every_steps=7,
        predict_failures="act",
        threads=3,
        shared_memory=False,
    )
    assert msgspec.json.decode(msgspec.json.encode(spec), type=JobSubmitted) == spec
    assert (spec.slots, spec.checkpoint_every_steps, spec.predict_failures) == (6, 7, "act")
    agent = msgspec.json.decode(text, type=AgentContext)
    assert (agent.slots, agent.checkpoint_every_steps, agent.threads, agent.shared_memory) == (
        6,
        7,
        3,
        False,
    )


def test_agent_receives_each_field_that_it_shares_with_the_joined_run(tmp_path: Path) -> None:
    """A node can join a run that another command has submitted with other settings."""
    shared = {*AgentContext.__struct_fields__} & {*JobSubmitted.__struct_fields__}
    values = {name: object() for name in shared - {"script", "args", "spares", "max_nodes"}}
    values |= {"spares": 2, "max_nodes": 3}
    run = JobSubmitted(script="other.py", **values)
    context = agent_context(launch_spec(tmp_path, threads=3), run, "n", Endpoint(url=""), "host")
    assert {name: getattr(context, name) for name in values} == values
    assert context.threads == 3


def test_agent_receives_no_secret_settings(tmp_path: Path) -> None:
    _, text = prepare(tmp_path)
    assert "hunter2" not in text
    assert {"REKNIT_ALERT_WEBHOOK", "REKNIT_ALERT_COMMAND", "REKNIT_NATS_SYSTEM_PASSWORD"} <= set(
        AgentCommand(Home(tmp_path).job("job")).program.unset
    )


def test_weights_are_still_verified_when_numerics_are_relaxed(tmp_path: Path) -> None:
    _, text = prepare(tmp_path, numerics="relaxed")
    agent = msgspec.json.decode(text, type=AgentContext)
    assert (agent.numerics, agent.verify_weights) == ("relaxed", True)


def test_invalid_memory_limit_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REKNIT_MEMORY_LIMIT", "4G")
    with pytest.raises(UsageError, match="REKNIT_MEMORY_LIMIT=4G"):
        prepare(tmp_path)


def test_unusable_checkpoint_directory_fails_only_commands_that_need_it(tmp_path: Path) -> None:
    job = Home(tmp_path / "home").job("job")
    job.make()
    job.checkpoints.touch()
    _, text = prepare(tmp_path)
    context = msgspec.json.decode(text, type=AgentContext)
    assert "is not a directory" in context.checkpoint_fault
    prepare(tmp_path, ring=True)  # The script may only lease shards.
    with pytest.raises(UsageError, match="is not a directory"):
        prepare(tmp_path, checkpoint_dir=str(job.checkpoints))


def test_failed_launcher_discards_only_a_directory_without_other_nodes(tmp_path: Path) -> None:
    failed = Home(tmp_path / "home").job("job")
    failed.make()
    failed.register_launcher()
    failed.discard_unless_shared()
    assert not failed.path.exists()

    prepare(tmp_path)  # This node holds no lock, because it has not reached the broker yet.
    failed.discard_unless_shared()
    assert failed.path.exists()


@pytest.mark.parametrize(
    ("flags", "missing"),
    [({"checkpoint_dir": "runs"}, "--job"), ({"job": "job"}, "--checkpoint-dir")],
)
def test_node_with_a_secret_is_refused_when_no_machine_can_find_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: dict[str, str], missing: str
) -> None:
    monkeypatch.chdir(tmp_path)
    secret = secrets.token_hex(32)
    with pytest.raises(UsageError, match=f"without {missing} no other machine"):
        launch_spec(tmp_path, secret, nnodes="1:8", **flags)

    assert launch_spec(tmp_path, secret, nnodes="1:8", standalone=True, **flags).spec.min_nodes == 1
    assert launch_spec(tmp_path, secret, **flags).spec.max_nodes == 1
    assert launch_spec(tmp_path, nnodes="1:8", **flags).spec.max_nodes == 8


def test_secured_machine_refuses_a_broker_without_credentials(tmp_path: Path) -> None:
    home, endpoint = Home(tmp_path), Endpoint(url="nats://127.0.0.1:1")
    assert key_for(home, endpoint, "job") is None
    home.secure.mkdir()
    with pytest.raises(Unauthorized, match="this machine is secured"):
        key_for(home, endpoint, "job")
