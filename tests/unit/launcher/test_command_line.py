"""Tests for the commands that the launcher suggests."""

from __future__ import annotations

from reknit.launcher.summary import format_command


def test_command_replaces_the_starting_point_and_keeps_the_arguments_of_the_script() -> None:
    options = [
        "--resume",
        "never",
        "--job=old",
        "--rollback_to=40",
        "--health-check",
        "dcgmi diag",
        "-m",
    ]
    command = format_command(
        options, {"--job": "j", "--skip-steps": "7"}, ["train", "--resume", "a b"]
    )
    assert (
        command
        == "reknit run --job j --skip-steps 7 --health-check 'dcgmi diag' -m train --resume 'a b'"
    )


def test_command_omits_the_password_of_the_broker() -> None:
    assert "hunter2" not in format_command(
        ["--nats=nats://user:hunter2@host:4222"], {}, ["train.py"]
    )
