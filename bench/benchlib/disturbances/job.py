"""Runs one command line under reknit or torchrun, on private machines and file systems."""

from __future__ import annotations

import abc
import contextlib
import os
import secrets
import time
from dataclasses import dataclass
from pathlib import Path

from benchlib.disturbances.name_server import NameServer
from benchlib.job import NAME, SCRIPTS
from benchlib.soak.commands import holds_within, wait_for
from benchlib.soak.machine import Machine
from harness.hosts import Hosts
from harness.job import TORCHRUN
from harness.sandbox import REKNIT, Command, Sandbox
from harness.step_log import Step, StepLog
from reknit.checkpoint.directory import list_manifests
from support.faulty_file_system import FaultyFileSystem

RENDEZVOUS_PORT = 29400
SAVE_EVERY_STEPS = 100
"""The checkpoint interval of the script under torchrun, which is about `SAVE_EVERY_SECONDS`."""
SAVE_EVERY_SECONDS = 20
_WARM_UP_STEPS = 25
_START_TIMEOUT = 300.0
_STANDBY_TIMEOUT = 30.0


@dataclass(frozen=True)
class Setup:
    """The configuration of a job, which is the same for both launchers.

    Attributes:
        nodes: The size of the complete job. Each node has one rank.
        min_nodes: The smallest size of an elastic job, or None for a fixed size.
        absent_nodes: How many of the nodes are never started.
        flags: Further flags of torchrun.
        faulty_checkpoints: Whether the checkpoint directory can fail. reknit then saves as often as
            torchrun's script.
        faulty_state: Whether each node's state directory can fail. Otherwise, it is on the
            machine's disk.
        ballast_bytes: The size of an extra tensor in the training state.
    """

    nodes: int = 2
    min_nodes: int | None = None
    absent_nodes: int = 0
    flags: tuple[str, ...] = ("--max-restarts=3",)
    faulty_checkpoints: bool = False
    faulty_state: bool = False
    ballast_bytes: int = 1024


@dataclass(frozen=True)
class Cluster:
    """What all jobs share."""

    sandbox: Sandbox
    hosts: Hosts
    name_server: NameServer
    directory: Path


class DisturbedJob(abc.ABC):
    """A job that is observed only through its step log, its checkpoints and its exit codes.

    Attributes:
        machines: The nodes. The first one is the rendezvous endpoint, and so has the broker or
            torchrun's store.
        consoles: The process that reads each node's output.
        checkpoint_storage: The checkpoint directory, with `Setup.faulty_checkpoints`.
        state_storage: The state directory of each node, with `Setup.faulty_state`.
    """

    launcher: str

    def __init__(self, cluster: Cluster, setup: Setup, name: str) -> None:
        self.cluster = cluster
        self.setup = setup
        self.directory = cluster.directory / name / self.launcher
        for part in ("logs", "steps", "triggers", "checkpoints"):
            (self.directory / part).mkdir(parents=True)
        self.machines: list[Machine] = []
        self.consoles: dict[Machine, Command] = {}
        self.state_storage: list[FaultyFileSystem] = []
        self._cleanup = contextlib.ExitStack()
        self._reader = StepLog(self.directory / "steps")
        self._secret = secrets.token_hex(32)
        self._wrap: tuple[str, ...] = ()
        self._checkpoint_dir = self.directory / "checkpoints"
        self._checkpoint_files = self._checkpoint_dir
        # A file system's mount namespace contains only the disks that were mounted before it.
        for _ in range(setup.nodes - setup.absent_nodes):
            self._add_machine()
        if setup.faulty_checkpoints:
            self.checkpoint_storage = self._mount(self._checkpoint_dir)
            self._checkpoint_files = self.checkpoint_storage.backing
        if setup.faulty_state:
            self.state_storage = [
                self._mount(machine.disk.path / "home") for machine in self.machines
            ]

    def _add_machine(self) -> None:
        host = self.cluster.hosts.add()
        # Both launchers order the ranks by host name.
        name = "node" + host.address.rpartition(".")[2].zfill(3)
        self.cluster.name_server.register(name, host.address)
        machine = Machine(self.cluster.sandbox, self.directory, "node", name, host)
        self._cleanup.callback(machine.disk.unmount)
        self.machines.append(machine)

    def _mount(self, path: Path) -> FaultyFileSystem:
        storage = self._cleanup.enter_context(FaultyFileSystem(path, self._wrap))
        self._wrap = storage.wrap
        return storage

    def start(self) -> None:
        """Start the launcher on each node."""
        setup = self.setup
        sizes = str(setup.nodes) if setup.min_nodes is None else f"{setup.min_nodes}:{setup.nodes}"
        arguments = [
            f"--nnodes={sizes}",
            "--nproc-per-node=1",
            "--rdzv-backend=c10d",
            f"--rdzv-id={NAME}",
        ]
        arguments += [f"--rdzv-endpoint={self.machines[0].name}:{RENDEZVOUS_PORT}", *setup.flags]
        arguments += [
            str(SCRIPTS / "disturbed.py"),
            str(self.directory),
            f"--ballast-bytes={setup.ballast_bytes}",
        ]
        for machine in self.machines:
            # The temporary directory must not fill up with the state directory, and must be short
            # enough for sockets.
            temporary = self.cluster.directory / machine.name
            temporary.mkdir(exist_ok=True)
            self._start_console(machine, temporary / "console")
            boot = f'hostname {machine.name} && exec "$@" > "$TMPDIR/console" 2>&1'
            machine.command = [
                *self._wrap,
                "unshare",
                "--uts",
                "sh",
                "-c",
                boot,
                "sh",
                *self._command(arguments),
            ]
            machine.env = {
                "GLOO_SOCKET_IFNAME": "eth0",
                "OMP_NUM_THREADS": "1",
                "REKNIT_SECRET": self._secret,
                "TMPDIR": str(temporary),
            }
            machine.start()

    def _start_console(self, machine: Machine, pipe: Path) -> None:
        pipe.unlink(missing_ok=True)
        os.mkfifo(pipe)
        command = ["sh", "-c", 'exec cat < "$0"', str(pipe)]
        self.consoles[machine] = self.cluster.sandbox.spawn(
            command, tag="console", log=machine.log, cwd=self.directory
        )

    async def wait_until_training(self) -> None:
        """Wait until the ranks of all nodes have completed a step."""
        last_rank = f"rank{self.setup.nodes - 1}"

        def is_complete() -> bool:
            return any(record.worker == last_rank for record in self._reader.read())

        await wait_for("the first step", lambda: is_complete() or self.has_ended(), _START_TIMEOUT)

    async def warm_up(self) -> None:
        """Wait until the job is in its steady state."""
        await wait_for("the warm-up", lambda: len(self.steps()) > _WARM_UP_STEPS)

    def close(self) -> None:
        """Kill the job, and unmount its file systems. The logs remain."""
        for machine in self.machines:
            machine.kill()
        self._cleanup.close()

    def steps(self) -> list[Step]:
        """Return the steps that rank 0 has completed in all attempts, in chronological order."""
        records = [record for record in self._reader.read() if record.worker == "rank0"]
        return sorted(records, key=lambda record: record.time)

    def has_trained_within(self, seconds: float) -> bool:
        """Return whether a step was completed in the last `seconds`."""
        return any(record.time > time.time() - seconds for record in self.steps()[-1:])

    def attempts(self) -> int:
        """Return how many times the ranks have formed a process group."""
        return len(list(self.directory.glob("steps/rank0.*")))

    def rank_pids(self, machine: Machine) -> set[int]:
        """Return the running processes of a node that have completed a step."""
        return set(machine.pids()) & {record.pid for record in self._reader.read()}

    def exit_codes(self) -> tuple[int | None, ...]:
        """Return the exit code of each launcher, or None for one that is running."""
        return tuple(machine.process.poll() for machine in self.machines)

    def has_ended(self) -> bool:
        """Return whether so many launchers have exited that the job can never train again."""
        return self.exit_codes().count(None) < (self.setup.min_nodes or len(self.machines))

    def started_checkpoints(self) -> set[str]:
        """Return the names of the complete and incomplete checkpoints."""
        return {
            path.stem
            for pattern in ("step-*", f"{NAME}/step-*")
            for path in self._checkpoint_files.glob(pattern)
        }

    @abc.abstractmethod
    def saved_steps(self) -> int:
        """Return the number of steps in the latest complete checkpoint."""

    @abc.abstractmethod
    def _command(self, arguments: list[str]) -> list[str]:
        """Return the command of a node, given the arguments that both launchers receive."""


class ReknitJob(DisturbedJob):
    """A job in restart mode whose script uses `reknit.State`."""

    launcher = "reknit"

    async def warm_up(self) -> None:
        def has_standbys() -> bool:
            return all(
                b"ready for fast restarts" in machine.log.read_bytes() for machine in self.machines
            )

        await super().warm_up()
        # Standbys make an outage harder to outlast. They have a low priority, so a busy machine may
        # not finish them.
        await holds_within(_STANDBY_TIMEOUT, has_standbys)

    def saved_steps(self) -> int:
        listed = list_manifests(self._checkpoint_files, NAME)
        return max(
            (entry.manifest.step for entry in listed if entry.manifest is not None), default=0
        )

    def _command(self, arguments: list[str]) -> list[str]:
        flags = [f"--job={NAME}", f"--checkpoint-dir={self._checkpoint_dir}"]
        if self.setup.faulty_checkpoints:
            flags.append(f"--checkpoint-every-seconds={SAVE_EVERY_SECONDS}")
        return [*REKNIT, "run", *flags, *arguments]


class TorchrunJob(DisturbedJob):
    """A job under torchrun whose script saves its own checkpoints."""

    launcher = "torchrun"

    def saved_steps(self) -> int:
        return max(
            (int(file.stem.removeprefix("step-")) for file in self._checkpoint_files.glob("*.pt")),
            default=0,
        )

    def _command(self, arguments: list[str]) -> list[str]:
        # With the default of a shared store, half of torchrun's restarts over gloo hang.
        torchrun = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", *TORCHRUN]
        return [
            *torchrun,
            *arguments,
            f"--save-to={self._checkpoint_dir}",
            f"--save-every={SAVE_EVERY_STEPS}",
        ]
