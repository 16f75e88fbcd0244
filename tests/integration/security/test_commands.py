"""Misuse of `reknit secure` and of key files is rejected with the right exit code and a hint."""

from __future__ import annotations

import os
import shutil

import pytest

from harness.sandbox import Sandbox

pytestmark = pytest.mark.slow


def test_secure_init_is_rejected_while_an_unsecured_broker_runs(sandbox: Sandbox) -> None:
    sandbox.call("up")
    sandbox.call("secure", "init", code=2)
    assert "reknit secure init" in sandbox.call("secure", "node", "a", code=2).shown


def test_invalid_keys_and_key_names_are_rejected(sandbox: Sandbox) -> None:
    sandbox.script("s.py", "")
    sandbox.call("secure", "init")
    for args in (["a", "--job=j"], ["r", "--role=reader"]):
        for file in sandbox.call("secure", "node", *args, "--nats=127.0.0.1:1").out:
            shutil.copy(file, sandbox.directory)
    for name in ("public.json", "truncated.json"):
        shutil.copy(sandbox.directory / "r.json", sandbox.directory / name)
    (sandbox.directory / "public.json").chmod(0o644)
    os.truncate(sandbox.directory / "truncated.json", 900)
    for command, code, token in (
        ("secure node b", 2, "reknit up --host"),
        ("secure node ../b --nats x", 2, "../b"),
        ("secure node b --job > --nats x", 2, ">"),
        ("secure node a --nats x", 2, "--revoke a"),
        ("secure rotate --finish", 2, "rotation"),
        ("secure rotate --revoke control", 2, "'control': this machine needs"),
        ("secure rotate --revoke unknown", 2, "no credentials"),
        ("run --nats a.json s.py", 77, "--job j"),
        ("run --nats r.json s.py", 77, "read-only"),
        ("service shards --nats a.json", 77, "service"),
        ("status --nats public.json", 2, "chmod 600"),
        ("status --nats truncated.json", 2, "truncated.json"),
    ):
        assert token in sandbox.call(*command.split(), code=code).shown, command
