"""A Trainer's files outlive its machines. `spot_trainer.py` under `python` is the reference."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.checkpoints import is_commit_request
from harness.hosts import LOCAL_ADDRESS, Hosts, NoHosts
from harness.sandbox import PRELOAD_VARIABLE, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.framework_jobs import preloading, script_source
from support.runs.failover_job import FailoverJob
from support.servers.object_server import BUCKET, ObjectServer

MODES = pytest.mark.parametrize("mode", ["ring", "restart"])
# The others contain times, paths, or pickles, whose bytes depend on the identities of objects.
EXACT = ("model.safetensors", "late.txt", "unclosed.txt", "exit.txt")
_OWN_DISK = 'mount -t tmpfs disk "$0" && cd "$0" && mkdir tmp && TMPDIR="$0/tmp" exec "$@"'
_CREATE_BUCKET = "import boto3; boto3.client('s3').create_bucket(Bucket='bucket')"

_references: dict[tuple[str, int], tuple[dict[str, bytes], str]] = {}


class SpotJob(FailoverJob):
    """Each node has its own working directory. On a network, that is a private file system."""

    def __init__(
        self, sandbox: Sandbox, mode: str, network: Hosts | None = None, *, steps: int
    ) -> None:
        super().__init__(sandbox, mode, network, steps=steps)
        self.script = str(sandbox.script("train.py", script_source("spot_trainer")))
        self.flags += ["--attach", "--slots=3" if mode == "ring" else "--nnodes=1:2"]
        self.variables = {
            "REKNIT_SECRET": self.variables["REKNIT_SECRET"],
            "GLOO_SOCKET_IFNAME": self.variables["GLOO_SOCKET_IFNAME"],
            "CONTROL": str(sandbox.directory),
            "OMP_NUM_THREADS": "1",
        } | preloading("transformers.trainer")

    def disk(self, node: str) -> Path:
        directory = self.sandbox.directory / f"disk-{node}"
        directory.mkdir(exist_ok=True)
        return directory

    def home(self, node: str) -> Path:
        return self.disk(node) / "home"

    def _options(self, node: str) -> dict[str, Any]:
        options = super()._options(node) | {"cwd": self.disk(node)}
        if node in self.host_of and node != "laptop":
            options["wrap"] = *options["wrap"], "unshare", "-m", "sh", "-c", _OWN_DISK
            options["wrap"] += (str(self.disk(node)),)
        return options

    def use_minio(self) -> None:
        assert self.network
        self.network.switch("ip", "link", "set", "dev", "lo", "up")
        self.network.switch("ip", "addr", "add", f"{LOCAL_ADDRESS}/24", "dev", "br0")
        self.checkpoint_dir = "s3://bucket/runs"
        self.variables |= {
            "AWS_ACCESS_KEY_ID": "minioadmin",
            "AWS_SECRET_ACCESS_KEY": "minioadmin",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://{LOCAL_ADDRESS}:9000",
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": "*",
        }
        directory, wrap = self.disk("minio"), self.network.wrap
        self.sandbox.spawn(
            [*wrap, "minio", "server", "--quiet", f"--address={LOCAL_ADDRESS}:9000", "data"],
            variables={"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "HOME": str(directory)},
            cwd=directory,
        )
        create = [*wrap, sys.executable, "-c", _CREATE_BUCKET]
        until(lambda: self.sandbox.spawn(create, variables=self.variables).wait() == 0, "MinIO")

    def wait(self, node: str, code: int = 0) -> str:
        assert self.launchers[node].wait(3 * TIMEOUT) == code, self.describe()
        return self.launchers[node].shown

    def on_laptop(self, *words: str, code: int = 0) -> Command:
        if self.network and "laptop" not in self.host_of:
            self.host_of["laptop"] = self.network.add("laptop")
        command = self.start_command("laptop", *words, variables={"REKNIT_SECRET": ""})
        assert command.wait() == code, command.shown
        return command

    def download(self, summary: str) -> Path:
        """Run the command that a summary names, and return the directory of its files."""
        (command,) = re.findall(r"with the model in job: `reknit (download .*)`", summary)
        self.on_laptop(*shlex.split(command))
        return self.disk("laptop") / "job"

    def _run_python(self) -> tuple[dict[str, bytes], str]:
        control = self.disk("python")
        (control / "hurry").touch()
        script = self.sandbox.script("reference.py", script_source("spot_trainer"))
        command = self.sandbox.spawn(
            [sys.executable, script, self.mode, str(self.step_count)],
            variables=self.variables | {"CONTROL": str(control), "NODE": "python", "OUT": "out"},
            cwd=control,
        )
        assert command.wait(3 * TIMEOUT) == 0, command.shown
        (weights,) = re.findall("weights .*", command.shown)
        return contents(control / "out"), weights

    def under_python(self) -> tuple[dict[str, bytes], str]:
        """Return the files and the printed weights of the script under `python`."""
        key = self.mode, self.step_count
        _references[key] = _references.get(key) or self._run_python()
        return _references[key]

    def assert_equals_python(self, directory: Path) -> None:
        expected, weights = self.under_python()
        actual = contents(directory)
        assert actual.keys() == expected.keys()
        for path in expected:
            assert actual[path] == expected[path] or not path.endswith(EXACT), path
        # A restart repeats steps. The first evaluation shows that the successors have appended.
        assert re.match(rb"(setup .*\n)+4\n", actual["evaluations.txt"])
        for launcher in self.launchers.values():
            assert set(re.findall(r"weights \[.*", launcher.shown)) <= {weights}


def contents(directory: Path) -> dict[str, bytes]:
    """Return the files of a directory. Those of several ranks get the name of a single one."""
    return {
        re.sub(r"rng_state_\d+", "rng_state", str(path.relative_to(directory))): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file()
    }


@pytest.fixture
def network() -> Iterator[Hosts]:
    try:
        with Hosts() as created:
            yield created
    except NoHosts as error:
        pytest.skip(str(error))


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectServer]:
    import boto3

    server = ObjectServer()
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    boto3.client("s3").create_bucket(Bucket=BUCKET)
    yield server
    server.close()


def use_server(job: SpotJob, server: ObjectServer) -> None:
    job.checkpoint_dir = f"s3://{BUCKET}/{job.sandbox.directory.name}"
    # Unlike an address, a name needs a resolver, also while the interpreter exits.
    url = server.env["AWS_ENDPOINT_URL"].replace("127.0.0.1", "localhost")
    job.variables |= server.env | {"AWS_ENDPOINT_URL": url}


@MODES
def test_model_outlives_nodes_that_share_only_minio(
    sandbox: Sandbox, network: Hosts, mode: str
) -> None:
    """The first node saves the best model. Each node is then replaced by one with an empty disk."""
    if not shutil.which("minio"):
        pytest.skip("minio is not on the PATH")
    job = SpotJob(sandbox, mode, network, steps=400)
    job.use_minio()
    first, replacements = ("abc", "def") if mode == "ring" else ("ab", "de")
    nodes = list(first)
    if mode == "restart":  # The global batch is that of the first world size.
        job.flags += ["--nnodes=2", "--snapshot-every=1"]
    job.start("a").until("job job")
    for node in first[1:]:
        job.start(node)
    job.wait_until_training(*nodes, steps=6)
    for lost, replacement in zip(first, replacements, strict=True):
        job.cut_power(lost)
        nodes = [*nodes[1:], replacement]
        job.start(replacement)
        job.wait_until_training(replacement)
        job.wait_until_training(*nodes, steps=5)
    sandbox.open("hurry")
    summaries = [job.wait(node) for node in nodes]

    assert not list(sandbox.directory.glob("disk-?/*"))
    job.assert_equals_python(job.download(summaries[-1]))


@MODES
def test_copy_starts_when_a_node_with_another_directory_joins(sandbox: Sandbox, mode: str) -> None:
    job = SpotJob(sandbox, mode, steps=120)
    if mode == "restart":
        job.flags += ["--nnodes=2", "--snapshot-every=1"]
        job.start("a").until("job job")
    else:
        job.start("a")
        job.wait_until_training("a", steps=5)
        assert not (sandbox.directory / "checkpoints/job/outputs").exists()
    job.start("b")
    job.wait_until_training("a", "b", steps=6)
    job.kill_node("a")
    if mode == "restart":
        job.start("c")
    sandbox.open("hurry")

    summary = job.wait("b")
    assert "checkpoints export" not in summary
    assert "failed to copy" not in summary
    job.assert_equals_python(job.download(summary))
    job.on_laptop("rm", "job", "--yes", f"--checkpoint-dir={job.checkpoint_dir}")
    assert not list(sandbox.directory.glob("checkpoints/*"))


@MODES
def test_loss_of_all_nodes_returns_to_the_trainers_checkpoint(
    sandbox: Sandbox, server: ObjectServer, mode: str
) -> None:
    job = SpotJob(sandbox, mode, steps=120)
    use_server(job, server)
    job.flags += ["--checkpoint-every-seconds=86400"]
    job.start("a")

    def has_saved() -> bool:
        return any(is_commit_request(line, step=8) for line in server.seen)

    job.wait_on("a", has_saved, "the checkpoint of step 8")
    job.wait_until_training("a")
    job.kill_node("a")
    sandbox.open("hurry")
    job.start("b")
    job.assert_equals_python(job.download(job.wait("b")))
    assert min(step.number for step in job.steps() if step.node == "b") > 8


@MODES
def test_shared_directory_is_not_copied(sandbox: Sandbox, mode: str) -> None:
    job = SpotJob(sandbox, mode, steps=120)
    job.variables["OUT"] = str(sandbox.directory / "out")
    job.flags += ["--nnodes=2"]
    job.start("a").until("job job")
    job.start("b")
    sandbox.open("hurry")

    assert f"the model is in {sandbox.directory}/out\n" in job.wait("a")
    assert not (sandbox.directory / "checkpoints/job/outputs").exists()
    flags = "--job=job", f"--checkpoint-dir={job.checkpoint_dir}", "--to=model"
    assert "has no copy" in job.on_laptop("download", *flags, code=2).shown


@MODES
@pytest.mark.parametrize("out", ["out", "."])
def test_only_the_files_of_the_run_are_copied(
    sandbox: Sandbox, server: ObjectServer, mode: str, out: str
) -> None:
    job = SpotJob(sandbox, mode, steps=12)
    use_server(job, server)
    job.variables["OUT"] = out
    directory = job.disk("a") / out
    directory.mkdir(exist_ok=True)
    (directory / "earlier.txt").write_text("private")
    (elsewhere := job.disk("elsewhere") / "key").write_text("private")
    sandbox.open("hurry")
    sandbox.open("hold")
    job.start("a")
    job.wait_on("a", (sandbox.directory / "trained").exists, "the training")
    (directory / "file link").symlink_to(elsewhere)
    (directory / "directory link").symlink_to(elsewhere.parent)
    elsewhere.write_text("still private")
    if out == ".":
        (directory / "notes.txt").write_text("private")
    with (directory / "tee.log").open("w", buffering=1) as log:
        print("private", file=log)
        (sandbox.directory / "hold").unlink()
        summary = job.wait("a")
    job.assert_equals_python(job.download(summary))


@MODES
@pytest.mark.parametrize("variable", ["MODEL", "MERGED"])
def test_model_outside_output_dir_is_copied(
    sandbox: Sandbox, server: ObjectServer, mode: str, variable: str
) -> None:
    job = SpotJob(sandbox, mode, steps=12)
    use_server(job, server)
    job.variables[variable] = "final"
    # By default, the script's imports register their exit handlers after reknit's.
    del job.variables[PRELOAD_VARIABLE]
    sandbox.env.pop(PRELOAD_VARIABLE, None)
    (job.disk("a") / "final").mkdir()
    sandbox.open("hold")
    sandbox.open("hurry")
    job.start("a")
    job.wait_on("a", (sandbox.directory / "trained").exists, "the training")
    (foreign := job.disk("a") / "final/of another job").write_text("private")
    (sandbox.directory / "hold").unlink()

    summary = job.wait("a")
    foreign.unlink()
    assert variable == "MERGED" or "with the model in job/final:" in summary
    (command,) = re.findall(r"`reknit (download .*)`", summary)
    job.on_laptop(*shlex.split(command))
    assert (job.disk("a") / "final/model.safetensors").exists()
    for name in ("out", "final"):
        assert contents(job.disk("laptop") / "job" / name) == contents(job.disk("a") / name)


@MODES
def test_model_is_copied_if_the_script_skips_its_exit_handlers(
    sandbox: Sandbox, server: ObjectServer, mode: str
) -> None:
    job = SpotJob(sandbox, mode, steps=6)
    use_server(job, server)
    sandbox.script("train.py", script_source("spot_trainer") + "os._exit(0)\n")
    job.flags += ["--nproc-per-node=2"] if mode == "ring" else []
    sandbox.open("hurry")
    job.start("a")

    summary = job.wait("a")
    assert summary.count("weights [") == 1
    downloaded = contents(job.download(summary))
    assert downloaded["model.safetensors"] == job.under_python()[0]["model.safetensors"]


@MODES
@pytest.mark.parametrize("ending", ["os._exit(0)", "import ctypes; ctypes.CDLL(None)._exit(0)"])
def test_job_fails_if_its_process_exits_without_a_complete_copy(
    sandbox: Sandbox, server: ObjectServer, mode: str, ending: str
) -> None:
    job = SpotJob(sandbox, mode, steps=6)
    use_server(job, server)
    sandbox.script("train.py", script_source("spot_trainer") + ending)
    sandbox.open("hurry")
    sandbox.open("hold")
    job.start("a")
    job.wait_on("a", (sandbox.directory / "trained").exists, "the training")
    server.refused_path = "/outputs/"
    (sandbox.directory / "hold").unlink()
    assert re.search("failed: job.*copy .*on node a.*the same command", job.wait("a", code=1))

    server.refused_path = None
    steps = job.steps()
    sandbox.script("train.py", script_source("spot_trainer"))
    job.start("b")
    job.assert_equals_python(job.download(job.wait("b")))
    assert job.steps() == steps


@MODES
def test_job_fails_until_its_files_have_arrived(
    sandbox: Sandbox, server: ObjectServer, mode: str
) -> None:
    job = SpotJob(sandbox, mode, steps=12)
    use_server(job, server)
    sandbox.open("hurry")
    sandbox.open("hold")
    job.start("a")
    job.wait_on("a", (sandbox.directory / "trained").exists, "the training")
    server.refused_path = "/outputs/"
    (sandbox.directory / "hold").unlink()

    shown = job.wait("a", code=1)
    assert re.search("failed: job.*failed to copy .*still on node a.*the same command", shown)
    assert "reknit download" not in shown
    assert (job.disk("a") / "out/model.safetensors").exists()
    server.refused_path = None
    flags = "--job=job", f"--checkpoint-dir={job.checkpoint_dir}", "--to=early"
    assert "has not completed" in job.on_laptop("download", *flags, code=2).shown

    steps = job.steps()
    job.start("b")
    job.assert_equals_python(job.download(job.wait("b")))
    assert job.steps() == steps


def test_unshared_directory_causes_a_warning_without_checkpoints(sandbox: Sandbox) -> None:
    job = SpotJob(sandbox, "ring", steps=12)
    job.flags += ["--nnodes=2", "--no-checkpoints"]
    sandbox.open("hurry")
    job.start("a").until("job job")
    job.start("b")
    assert "the result will be on one node's disk" in job.wait("a") + job.wait("b")
