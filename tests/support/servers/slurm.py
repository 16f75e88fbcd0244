"""Runs a real three-node Slurm cluster (munged, slurmctld and three slurmd) in separate namespaces.

The partition `high` preempts `low` after a grace time. In `shared`, two jobs fit on one node. All
daemons and jobs are killed when the init process of the PID namespace exits, which happens when the
test process exits.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import background
from harness.waiting import until

ADDRESS = "10.77.0.1"
CONFIG = """
ClusterName=test
SlurmctldHost=localhost({address})
SlurmUser=root
AuthInfo=socket={at}/munge,cred_expire=5
StateSaveLocation={at}/state
SlurmdSpoolDir={at}/spool-%n
SlurmctldPidFile={at}/ctld.pid
SlurmdPidFile={at}/%n.pid
SlurmctldLogFile={at}/ctld.log
SlurmdLogFile={at}/%n.log
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-3] NodeHostname=localhost NodeAddr={address} Port=[7001-7003] CPUs=2
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime=60 OverSubscribe=EXCLUSIVE Default=YES
PartitionName=shared Nodes=ALL PriorityTier=1
PartitionName=high Nodes=ALL PriorityTier=2 PreemptMode=OFF OverSubscribe=EXCLUSIVE
"""
BOOT = """
set -e
hostname localhost
ip link set lo up
ip link add eth0 type veth peer name eth1
ip address add {address}/24 dev eth0
ip link set eth0 up
ip link set eth1 up
case {python} in /root/*)  # Expose this Python to other users, but nothing else in /root.
    mkdir python && mount --bind {python} python && mount -t tmpfs -o mode=755 none /root
    mkdir -p {python} && mount --bind python {python}
esac
(umask 077; head -c 128 /dev/urandom > key)
munged -f --key-file={at}/key -S {at}/munge --pid-file={at}/munge.pid \
    --log-file={at}/munge.log --seed-file={at}/seed
slurmctld
for node in n1 n2 n3; do slurmd -N $node; done
echo up
read -r _
"""


class Slurm:
    """Runs commands as on a login node. The working directory is shared by all nodes and users."""

    def __init__(self, directory: Path, pid: int, env: dict[str, str]) -> None:
        self.directory, self.env = directory, env
        self._enter = [
            "nsenter",
            "-t",
            str(pid),
            "-n",
            "-m",
            "-u",
            f"--pid=/proc/{pid}/ns/pid_for_children",
        ]

    def __call__(self, *command: object, **env: str) -> str:
        words = [*self._enter, "env", "-C", str(self.directory), *map(str, command)]
        done = subprocess.run(
            words, env=self.env | env, capture_output=True, text=True, check=False, timeout=120
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def states(self, name: str) -> list[str]:
        """Return the states of all jobs with the given name, including finished jobs."""
        return sorted(self("squeue", "-hr", "-tall", f"--name={name}", "-o%T").split())

    def outcome(self) -> str | None:
        """Return the states of the jobs if all have ended, and None otherwise."""
        states = self("squeue", "-hr", "-tall", "-o%T").split()
        return (
            f"Slurm jobs: {states}"
            if states and set(states) <= {"COMPLETED", "FAILED", "CANCELLED"}
            else None
        )


@contextlib.contextmanager
def cluster() -> Iterator[Slurm]:
    """Yield a running Slurm cluster, or skip the test if Slurm or root privileges are missing."""
    if os.geteuid() or not all(
        map(shutil.which, ("slurmctld", "slurmd", "sbatch", "munged", "ip"))
    ):
        pytest.skip(
            "requires root and `apt-get install slurmctld slurmd slurm-client munge iproute2`"
        )
    with tempfile.TemporaryDirectory(prefix="slurm-") as at:
        directory = Path(at)
        directory.chmod(0o1777)
        (directory / "slurm.conf").write_text(CONFIG.format(at=at, address=ADDRESS))
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = {"PATH": path, "HOME": at, "SLURM_CONF": f"{at}/slurm.conf", "LANG": "C.UTF-8"}
        boot = BOOT.format(at=at, address=ADDRESS, python=sys.base_prefix)
        command = ["unshare", "-n", "-u", "-p", "--mount-proc", "--kill-child", "bash", "-c", boot]
        with subprocess.Popen(
            command, cwd=at, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as first:
            try:
                assert first.stdout.readline() == b"up\n"
                slurm = Slurm(directory, first.pid, env)
                until(
                    lambda: slurm("sinfo", "-h", "-plow", "-o%D %T").strip() == "3 idle",
                    "three idle nodes",
                )
                with background.tracking(slurm.outcome):
                    yield slurm
            finally:
                # pytest shows this output if the test fails.
                for log in sorted([*directory.glob("*.out"), *directory.glob("ctld.log")]):
                    print(f"--- {log.name}\n{log.read_text()[-1200:]}")
