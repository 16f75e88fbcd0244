"""A real Slurm cluster with a login node and four compute nodes, on one machine.

Each node has its own network, host name, PIDs, cgroups, /tmp and /dev/shm. Slurm allocates the
nodes in the order of their names, and jobs can share them. The partition `high` preempts `low`
after a grace time. All processes are in one PID namespace, which ends with the calling process.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness.waiting import TIMEOUT, until

ROOT = Path(__file__).resolve().parents[3]
GUIDE = ROOT / "docs/how-to/slurm.md"
ADDRESS = "10.77.0.9"  # Of the login node.
NODES = {f"n{number}": f"10.77.0.{number}" for number in range(1, 5)}
FINAL_STATES = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL"}
# The timeouts of Slurm, reknit and the script are their defaults divided by this number. Their
# proportions decide which system notices a fault first.
TIMEOUT_DIVISOR = 5
NODE_TIMEOUT = 300 // TIMEOUT_DIVISOR
REQUEUE_PAUSE = 120 // TIMEOUT_DIVISOR  # A requeued job waits until its credentials have expired.
REQUIREMENTS = (
    "requires root, the freezer of cgroups v1, and "
    "`apt-get install slurmctld slurmd slurm-client munge iproute2`"
)
FREEZER = Path("/sys/fs/cgroup/freezer")
CONFIG = """
ClusterName=test
SlurmctldHost=login
SlurmUser=root
AuthInfo=socket={at}/munge,cred_expire={requeue_pause}
StateSaveLocation={at}/state
SlurmdSpoolDir=/tmp/spool
SlurmctldPidFile=/tmp/ctld.pid
SlurmdPidFile=/tmp/slurmd.pid
SlurmctldLogFile={at}/ctld.log
SlurmdLogFile={at}/%n.log
MailProg=/bin/true
MpiDefault=none
MinJobAge=3600
ProctrackType=proctrack/cgroup
SlurmdParameters=config_overrides
SlurmdTimeout={timeout}
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=2,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n1 CPUs=8 Weight=1
NodeName=n2 CPUs=8 Weight=2
NodeName=n3 CPUs=8 Weight=3
NodeName=n4 CPUs=8 Weight=4
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime=60 Default=YES
PartitionName=high Nodes=ALL PriorityTier=2 PreemptMode=OFF OverSubscribe=EXCLUSIVE
"""
BOOT = """
set -e
make_private() {  # Replaces a directory with one that has only the shared paths.
    mount -t tmpfs none stage
    for path in $SHARED; do
        case $path in $1/*) mkdir -p stage${path#$1}; mount --rbind $path stage${path#$1}; esac
    done
    mount --move stage $1
}
boot_node() {
    hostname $1
    make_private /tmp
    mount -t tmpfs none /dev/shm
    mkdir -p $CGROUP/$1
    mount --bind $CGROUP/$1 /sys/fs/cgroup/freezer
    ip link set lo up
    ip address add $2/24 dev eth0
    ip link set eth0 up
    slurmd -N $1
    sleep infinity & wait
}
export -f make_private boot_node

hostname login
mkdir -p stage mounts/unresponsive
mount --bind hosts /etc/hosts
mount -t tmpfs none /run
make_private /root  # An ordinary user needs a Python that is installed there.
make_private /tmp
cd $PWD
read -r _ < <(exec python $FILE_SYSTEM mounts/unresponsive > >(tee -p /dev/null))
ip link set lo up
ip link add switch address 02:00:00:00:00:09 up type bridge
ip address add $ADDRESS/24 dev switch
(umask 077; head -c 128 /dev/urandom > key)
munged -f --key-file=$PWD/key -S $PWD/munge --pid-file=/tmp/munge.pid \
    --log-file=/tmp/munge.log --seed-file=/tmp/seed
slurmctld
grep ' n[0-9]$' hosts | while read -r address node; do
    ip netns add $node
    ip link add $node up master switch type veth peer name eth0 netns $node
    nsenter --net=/run/netns/$node unshare -uip --mount-proc --kill-child \
        bash -ec "boot_node $node $address" &
    echo $! > $node.pid
done
echo up
read -r _
"""


class Slurm:
    """Runs commands on the login node. The working directory is shared by all nodes and users."""

    def __init__(self, directory: Path, pid: int, env: dict[str, str]) -> None:
        self.directory, self.env = directory, env
        self._enter = f"nsenter -t {pid} -n -m -u --pid=/proc/{pid}/ns/pid_for_children".split()

    def __call__(self, *command: object, user: str = "daemon", **env: str) -> str:
        become = f"setpriv --reuid={user} --regid={user} --clear-groups".split()
        words = [*self._enter, *become, "env", "-C", str(self.directory), *map(str, command)]
        done = subprocess.run(
            words, env=self.env | env, capture_output=True, text=True, check=False, timeout=TIMEOUT
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def create_secret(self, **account: str) -> None:
        """Run the guide's first command, which the batch script relies on."""
        self("bash", "-ec", re.findall(r"```bash\n([^`]*)", GUIDE.read_text())[0], **account)

    def show(self, job: str) -> dict[str, str]:
        """Return the fields of the job with the given ID."""
        return dict(re.findall(r"(\S+?)=(\S*)", self("scontrol", "show", "job", job)))

    def states(self, name: str) -> list[str]:
        """Return the states of all jobs with the given name, including finished jobs."""
        return sorted(self("squeue", "-hr", "-tall", f"--name={name}", "-o%T").split())

    def outcome(self) -> str | None:
        """Return the states of the jobs if all have ended, and None otherwise."""
        states = self("squeue", "-hr", "-tall", "-o%T").split()
        return f"Slurm jobs: {states}" if states and set(states) <= FINAL_STATES else None

    def cut(self, node: str) -> None:
        """Disconnect a node from the network. It still reaches the shared directory."""
        self("ip", "link", "set", node, "down", user="root")

    @contextlib.contextmanager
    def separating(self, *nodes: str) -> Iterator[None]:
        """Drop the packets between some nodes, which still reach Slurm's controller."""
        for node in nodes:
            self("bridge", "link", "set", "dev", node, "isolated", "on", user="root")
        yield
        for node in nodes:
            self("bridge", "link", "set", "dev", node, "isolated", "off", user="root")

    def power_off(self, node: str) -> None:
        self.cut(node)
        self("bash", "-c", f"kill -KILL $(< {node}.pid)", user="root")


def is_available() -> bool:
    programs = "slurmctld", "slurmd", "sbatch", "munged", "ip"
    return os.access(FREEZER, os.W_OK) and all(map(shutil.which, programs))


@contextlib.contextmanager
def cluster() -> Iterator[Slurm]:
    """Yield a running cluster, and print the logs of its jobs to stderr at the end."""
    with tempfile.TemporaryDirectory(prefix="slurm-") as at:
        directory = Path(at)
        directory.chmod(0o1777)
        config = CONFIG.format(at=at, timeout=NODE_TIMEOUT, requeue_pause=REQUEUE_PAUSE)
        (directory / "slurm.conf").write_text(config)
        (directory / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        hosts = {"localhost": "127.0.0.1", "login": ADDRESS, **NODES}
        # torch's store looks up the names of its clients by their IPv6 addresses.
        hosts |= {f"{node}.v6": f"::ffff:{address}" for node, address in NODES.items()}
        (directory / "hosts").write_text("".join(f"{hosts[name]} {name}\n" for name in hosts))
        path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin"
        env = {"PATH": path, "HOME": at, "SLURM_CONF": f"{at}/slurm.conf", "LANG": "C.UTF-8"}
        cgroup = FREEZER / directory.name
        variables = {
            "ADDRESS": ADDRESS,
            "CGROUP": str(cgroup),
            "FILE_SYSTEM": str(Path(__file__).with_name("fuse_unresponsive.py")),
            "SHARED": f"{at} {ROOT} {sys.prefix} {sys.base_prefix}",
        }
        command = ["unshare", "-nuip", "--mount-proc", "--kill-child", "bash", "-c", BOOT]
        try:
            with subprocess.Popen(
                command, cwd=at, env=env | variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            ) as init:
                assert init.stdout.readline() == b"up\n"
                slurm = Slurm(directory, init.pid, env)
                until(lambda: slurm("sinfo", "-hplow", "-o%D %T") == "4 idle\n", "nodes", every=0.5)
                slurm.create_secret()
                yield slurm
        finally:
            for group, _, _ in os.walk(cgroup, topdown=False):
                Path(group).rmdir()
            for log in [*sorted(directory.glob("*.out")), *directory.glob("ctld.log")]:
                print(f"--- {log.name}\n{log.read_text()[-20_000:]}", file=sys.stderr)
