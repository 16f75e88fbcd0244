"""Opens the archives that `tools/stored_data.py` has written with the code of earlier releases."""

from __future__ import annotations

import contextlib
import json
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
from typer.testing import CliRunner

from harness.sandbox import Sandbox
from harness.stored_location import LOCATION, reserved
from reknit.checkpoint.manifest import MANIFEST, decode_manifest
from reknit.cli.app import application
from reknit.config.home import Home
from reknit.deploy.embedded_broker import Broker

STORED_DATA = Path(__file__).parent.parent / "stored_data"
RELEASES = sorted(path.parent.name for path in STORED_DATA.glob("*/fields.json"))
ARCHIVES = sorted(
    str(path.relative_to(STORED_DATA)).removesuffix(".tar.xz")
    for path in STORED_DATA.glob("*/*.tar.xz")
)
"""Names such as `0.6.0/ring`."""


def fields_of(release: str) -> dict[str, dict[str, bool]]:
    """Return what `stored_fields` has returned in a release."""
    return json.loads((STORED_DATA / release / "fields.json").read_text())


class StoredJob:
    """A job that an earlier release has stopped midway.

    Attributes:
        arguments: Those of its `reknit run`, after `--job=job`.
        events: Its events, as that release has printed them.
        undisturbed: What its script has recorded in a complete run of that release.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        expected = json.loads((sandbox.directory / "expected.json").read_text())
        self.arguments: list[str] = expected["arguments"]
        self.events: list[dict[str, Any]] = expected["events"]
        self.undisturbed: list[dict[str, Any]] = expected["records"]

    def call(self, *args: str) -> Any:
        """Run a command in this process, which saves its imports, and return its JSON output."""
        # A command exports its settings.
        with mock.patch.dict(os.environ, self.sandbox.env, clear=True):
            result = CliRunner().invoke(application(args[0]), [*args, "--job=job", "--json"])
        assert result.exit_code == 0, f"{result.output}\n{result.exception!r}"
        return json.loads(result.stdout)

    def manifests(self) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        """Return each manifest as it is stored, and as it would be stored after it was read."""
        contents = [file.read_bytes() for file in self.sandbox.home.rglob(MANIFEST)]
        return [
            (json.loads(data)["manifest"], json.loads(msgspec.json.encode(decode_manifest(data))))
            for data in contents
        ]

    def read_events(self) -> list[dict[str, Any]]:
        """Return what `reknit events` prints now, while no service can add events."""
        home = Home(self.sandbox.home)
        flags = []
        if home.secure.exists():  # Otherwise, the command starts a broker itself.
            broker = Broker(home.up.store, die_with_parent=True, secure=home.secure, temporary=True)
            flags.append(self._old_credentials_for(broker.start().url))
            self.sandbox.cleanup.callback(broker.stop)
        return [row["event"] for row in self.call("events", *flags)]

    def resume(self, variables: dict[str, str], *, new_run: bool = False) -> list[dict[str, Any]]:
        """Repeat the job's command, and return what the script records.

        With `new_run`, first end the interrupted run, so that only its checkpoint is continued.
        """
        up = Home(self.sandbox.home).up
        flags = ["--job=job"]
        if up.path.exists():
            self.sandbox.call("up")
            flags.append(self._old_credentials_for(up.endpoint().url))
        if new_run:
            self.sandbox.call("stop", "--force", *flags)
        self.sandbox.call("run", "--job=job", *self.arguments, variables=variables)
        lines = (self.sandbox.directory / "records.jsonl").read_text().splitlines()
        return [json.loads(line) for line in lines]

    def _old_credentials_for(self, url: str) -> str:
        """Update the address in the file of `--nats`, since its port may be in use on this machine.

        Return that flag.
        """
        file = self.sandbox.directory / self.arguments[0].removeprefix("--nats=")
        file.write_text(json.dumps(json.loads(file.read_text()) | {"url": url}))
        return f"--nats={file}"


@contextlib.contextmanager
def unpacked(archive: str, directory: Path) -> Iterator[StoredJob]:
    """Unpack a job below a directory, and make it appear at the path where it was written."""
    case = Path(archive).name
    with tarfile.open(STORED_DATA / f"{archive}.tar.xz") as tar:
        tar.extractall(directory / case, filter="data")
    with reserved():
        LOCATION.symlink_to(directory)
        with Sandbox(LOCATION / case) as sandbox:
            yield StoredJob(sandbox)
