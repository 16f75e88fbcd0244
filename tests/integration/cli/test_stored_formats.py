"""Tests that data in the format of a later release is refused, and stays as it is."""

from __future__ import annotations

import json
import os
import tomllib
from collections.abc import Callable
from pathlib import Path

import msgspec
import nats
import pytest
from typer.testing import CliRunner

import reknit
from reknit.bus.bus import Bus
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import (
    change_path,
    delete_unused_base,
    list_manifests,
    read_changes,
    read_manifest,
    write_manifest,
)
from reknit.checkpoint.manifest import BASE, FORMAT, MANIFEST, decode_manifest
from reknit.cli.app import application
from reknit.config.home import Home, NodeRun, ProcessId
from reknit.deploy.embedded_broker import Broker
from reknit.deploy.shared_control_plane import read_up_file
from reknit.errors import CheckpointError, UnsupportedFormat
from reknit.events import JobSubmitted
from reknit.job.run.terms import RunRecord
from reknit.launcher.starting_point import choose_starting_point
from reknit.security import authority
from reknit.security.key_file import CONTROL, key_path, read_key
from reknit.services.checkpoint.app import clean_up_checkpoints
from reknit.services.checkpoint.decide import Catalog
from support.buses import joined
from support.checkpoints import RUN, open_latest, save

NEWER = b'{"format": 2, "other": ["shape", "\\udcff"]}'
BOTH_FORMATS = f"has format 2, but reknit {reknit.__version__} supports only format 1"
NEWER_MANIFESTS = [
    {"format": FORMAT + 1, "other": "shape"},
    {"manifest": {"format": FORMAT + 1}, "hash": ["another", "kind"]},
]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    """A state directory with the finished job `job`, whose checkpoint directory is `saved`."""
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path))
    home = Home(tmp_path)
    job = home.job("job")
    job.make()
    run = NodeRun(node="n", run="r", launcher=ProcessId.of(os.getpid()))
    job.record_node(run, str(tmp_path / "saved"))
    job.remove_node("n", ended="completed")
    return home


def write(file: Path, data: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(data)


def contents(root: Path) -> dict[Path, bytes]:
    files = (path for path in root.rglob("*") if path.is_file())
    return {file: file.read_bytes() for file in files if not file.name.endswith("lock")}


def assert_refused(command: str, home: Home, message: str = BOTH_FORMATS) -> None:
    before = contents(home.root)
    result = CliRunner().invoke(application(), command)
    assert result.exit_code == UnsupportedFormat.exit_code, result.output
    assert message in result.output
    assert "upgrade" in result.output
    assert contents(home.root) == before


def save_newer(root: Path, step: int, run: str, manifest: object = NEWER_MANIFESTS[0]) -> Path:
    path = root / "job" / f"step-{step:08d}-{run}-g1n1"
    write(path / MANIFEST, json.dumps(manifest).encode())
    write(path / "weights.new", b"weights")
    return path


def test_version_equals_that_of_the_project() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert reknit.__version__ == project["version"]


READERS: dict[str, Callable[[Home], object]] = {
    "jobs/job/run.json": lambda home: home.job("job").remove_node("n"),
    "jobs/job/endpoint.json": lambda home: home.job("job").endpoint(),
    "jobs/job/broker/credentials.json": lambda home: Broker(home.job("job").store).start(),
    "up/up.json": lambda home: read_up_file(home.up),
    "secure/authority.json": lambda home: authority.create(home.secure),
    "node.key": lambda home: read_key(str(home.root / "node.key")),
    "saved/job/run-records/00000001.json": lambda home: records(home).latest(),
    "saved/job/run-records/leases/00000001-a": lambda home: records(home).leases(1),
    "saved/job/run-records/00000001.change": lambda home: read_changes(home.root / "saved/job"),
}


def records(home: Home) -> RunRecords:
    return RunRecords(home.root / "saved", "job")


@pytest.mark.parametrize("name", READERS)
def test_newer_file_is_refused_and_kept(home: Home, name: str) -> None:
    write(home.root / name, NEWER)
    with pytest.raises(UnsupportedFormat, match=f"{name} {BOTH_FORMATS}"):
        READERS[name](home)
    assert (home.root / name).read_bytes() == NEWER


def test_secure_replaces_no_newer_credentials_file(home: Home) -> None:
    authority.create(home.secure)
    write(key_path(home.secure, CONTROL), NEWER)
    assert_refused("secure init", home)


@pytest.mark.parametrize(("flag", "code"), [("", 0), ("--verify", UnsupportedFormat.exit_code)])
def test_newer_checkpoint_is_not_listed_as_damaged(home: Home, flag: str, code: int) -> None:
    save_newer(home.root / "saved", 1, RUN)
    result = CliRunner().invoke(application(), f"checkpoints ls --job job --json {flag}")
    assert result.exit_code == code, result.output
    (row,) = json.loads(result.stdout)
    assert row["state"] == "unsupported"
    assert f"has format {FORMAT + 1}" in row["problem"]


def test_files_have_a_number_and_are_read_without_it(home: Home) -> None:
    authority.create(home.secure)
    records(home).claim(JobSubmitted(run="r", script="t.py", term=1), "log")
    key = key_path(home.secure, CONTROL)
    record = home.root / "saved/job/run-records/00000001.json"
    for file in (home.job("job").run_file, home.secure / "authority.json", key, record):
        fields = json.loads(file.read_bytes())
        assert fields.pop("format") == 1
        file.write_text(json.dumps(fields))
    assert home.job("job").runs().ended == "completed"
    assert CONTROL in authority.read_authority(home.secure).holders
    assert read_key(str(key)).name == CONTROL
    assert records(home).latest().run == "r"


@pytest.mark.parametrize("name", [name for name in READERS if "job/" in name])
def test_rm_deletes_nothing_of_a_job_with_a_newer_file(home: Home, name: str) -> None:
    save(home.root / "saved", 1)
    write(home.root / name, NEWER)
    assert_refused("rm job --yes", home)


def test_rm_deletes_nothing_of_a_job_with_a_newer_checkpoint(home: Home) -> None:
    save(home.root / "saved", 1)
    save_newer(home.root / "saved", 2, "later")
    assert_refused("rm job --yes", home, f"has format {FORMAT + 1}")


def test_rm_deletes_a_job_with_damaged_records(home: Home) -> None:
    write(change_path(home.root / "saved/job", 1), b"{")
    assert CliRunner().invoke(application(), "rm job --yes").exit_code == 0
    assert contents(home.root) == {}


@pytest.mark.parametrize("name", ["endpoint.json", "up.json", "broker/credentials.json"])
def test_up_replaces_no_newer_file(home: Home, name: str) -> None:
    write(home.up.path / name, NEWER)
    with home.up.lock_broker("test"):  # Without the check, the command must not start a daemon.
        assert_refused("up", home)


def test_newer_job_is_listed_with_the_others(home: Home) -> None:
    write(home.job("later").run_file, NEWER)
    rows = json.loads(CliRunner().invoke(application(), "status --all --json").output)
    assert {row["job"]: row["ended"] for row in rows} == {
        "job": "completed",
        "later": "written by a later release",
    }


@pytest.mark.parametrize("prefix", ["REKNIT-LEDGER-", "REKNIT-"])
async def test_newer_stream_is_refused_and_kept(home: Home, prefix: str) -> None:
    broker = Broker(home.job("job").store)
    endpoint = broker.start()
    try:
        async with joined(endpoint):
            pass
        client = await nats.connect(endpoint.url, user=endpoint.user, password=endpoint.password)
        async with client:
            configs = [info.config for info in await client.jetstream().streams_info()]
            (config,) = (each for each in configs if each.name[:-16] == prefix)
            assert config.metadata.pop("reknit-format") == "1"
            await client.jetstream().update_stream(config)
            async with joined(endpoint):  # A stream without a number has format 1.
                pass
            config.metadata["reknit-format"] = "2"
            await client.jetstream().update_stream(config)
        with pytest.raises(UnsupportedFormat, match=BOTH_FORMATS):
            await Bus.connect(endpoint, source="test")
    finally:
        broker.stop()
    assert_refused("rm job --yes", home)


@pytest.mark.parametrize("manifest", NEWER_MANIFESTS)
def test_latest_never_skips_a_newer_checkpoint(tmp_path: Path, manifest: object) -> None:
    save(tmp_path, 10)
    save_newer(tmp_path, 20, "later", manifest)
    message = f"has format {FORMAT + 1}, but .* only format {FORMAT}"
    with pytest.raises(UnsupportedFormat, match=message):
        open_latest(tmp_path, "job")

    spec = JobSubmitted(run="new", script="t.py", checkpoint_dir=str(tmp_path))
    later = RunRecord(run="later", script="t.py", resume_run=RUN)
    with pytest.raises(UnsupportedFormat, match=message):
        choose_starting_point(spec, "job", later, automatic=True)
    resuming = msgspec.structs.replace(spec, resume=True, mode="ring")
    with pytest.raises(UnsupportedFormat, match=message):
        choose_starting_point(resuming, "job", RunRecord(run=RUN, script="t.py"))

    # The user can still select a run that this release has written.
    named = msgspec.structs.replace(resuming, resume_run=RUN)
    assert choose_starting_point(named, "job")[0].resume_run == RUN


def test_flipped_bit_in_the_number_is_damage(tmp_path: Path) -> None:
    data = (save(tmp_path, 10) / MANIFEST).read_bytes()
    with pytest.raises(CheckpointError, match="damaged"):
        decode_manifest(data.replace(b'"format":4', b'"format":5'))


def test_cleanup_keeps_other_formats_and_the_frozen_base(tmp_path: Path) -> None:
    newer = save_newer(tmp_path, 5, "later")
    older = save(tmp_path, 6, run="earlier")
    write_manifest(older, msgspec.structs.replace(read_manifest(older), format=1))
    kept = contents(tmp_path)
    save(tmp_path, 10)
    latest = save(tmp_path, 20, parent=f"{RUN}-10")
    deleted = clean_up_checkpoints(tmp_path, "job", RUN, keep=1, catalog=Catalog())
    assert list(deleted) == [f"{RUN}-10"]
    assert {item.path for item in list_manifests(tmp_path, "job")} == {newer, older, latest}
    assert kept.items() <= contents(tmp_path).items()


def test_frozen_base_is_kept_while_a_newer_checkpoint_may_need_it(tmp_path: Path) -> None:
    newer = save_newer(tmp_path, 5, "later")
    weights = tmp_path / "job" / BASE / f"{'0' * 32}.safetensors"
    write(weights, b"weights")
    delete_unused_base(tmp_path / "job")
    assert weights.exists()
    (newer / MANIFEST).unlink()
    delete_unused_base(tmp_path / "job")
    assert not weights.exists()
