"""The environment of the user's script."""

from __future__ import annotations

import json

from harness.sandbox import WITHOUT_TORCH, Sandbox

SCRIPT = """
import json, os, pathlib
pathlib.Path("environment.json").write_text(json.dumps(dict(os.environ)))
"""
SETTINGS = """
secret = "hunter2-hunter2-hunter2"
nats_system_password = "hunter2"
alert_webhook = "http://127.0.0.1:9/hunter2"
log_level = "warning"
"""


def test_script_inherits_no_secret_settings(sandbox: Sandbox) -> None:
    sandbox.script("reknit.toml", SETTINGS)
    sandbox.script("dump.py", SCRIPT)
    sandbox.call(
        "run", "dump.py", env=sandbox.env | WITHOUT_TORCH | {"REKNIT_ALERT_COMMAND": "true hunter2"}
    )
    environment = json.loads((sandbox.directory / "environment.json").read_text())
    assert [name for name, value in environment.items() if "hunter2" in value] == []
    assert environment["REKNIT_LOG_LEVEL"] == "warning"
