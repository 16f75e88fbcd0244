"""Reads and changes the Slurm job of this process through Slurm's commands."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from collections.abc import Sequence
from itertools import takewhile

import msgspec

from reknit._utils.errors import UsageError
from reknit.launcher.job_name import restart_count

MAX_EXCLUSIONS = 8
_DEFAULT_NOTICE = 60  # Slurm's default in seconds, if `--signal` specifies no time.
_COMMAND_TIMEOUT = 60.0
_CONTROLLER_PAUSES = (5.0, 15.0, 60.0, 120.0, 240.0)  # The controller may be restarting.
_COMMAND_PAUSES = (2.0, 5.0)  # A busy controller lets single requests time out.


class JobFacts(msgspec.Struct):
    """What all nodes need to know from Slurm's controller at their start."""

    job: dict[str, str]
    notice: int
    first_address: str
    can_replace_node: bool
    has_no_kill: bool


class SlurmJob:
    """The job of this process's step, as Slurm's controller has last described it."""

    def __init__(self) -> None:
        env = os.environ
        size = env.get("SLURM_STEP_NUM_NODES")
        if not size or env.get("SLURM_STEP_NUM_TASKS") != size:
            raise UsageError(
                "--slurm needs a job step with one task on each node",
                hint="start the command with `srun --ntasks-per-node=1` in a batch script",
            )
        self.size = int(size)
        self.hosts = env["SLURM_STEP_NODELIST"]
        self._first_host = first_host(self.hosts)
        self.restarts = restart_count()
        self.id = env["SLURM_JOB_ID"]
        self.array_task = env.get("SLURM_ARRAY_TASK_ID")
        if self.array_task:  # The plain ID can refer to the whole array.
            self.id = f"{env['SLURM_ARRAY_JOB_ID']}_{self.array_task}"
        self.fields: dict[str, str] = {}  # Those of `scontrol show job`; empty if it has failed.
        self.removed: set[str] = set()  # The nodes that Slurm has taken from the running job.

    def read_facts(self, bad_nodes: Sequence[str], *, has_custom_names: bool) -> JobFacts:
        """Query the controller. A node whose name is not Slurm's cannot be excluded."""
        self.fields = _show("job", self.id)
        options = _read_directives(_retry("scontrol", "write", "batch_script", self.id, "-") or "")
        return JobFacts(
            self.fields,
            parse_notice(options, os.getenv("SBATCH_SIGNAL")),
            _show("node", self._first_host).get("NodeAddr", self._first_host),
            not has_custom_names and self._can_replace_node(bad_nodes),
            bool(re.search(r" (--no-kill|-k)\b", options) or os.getenv("SBATCH_NO_KILL")),
        )

    def is_running(self) -> bool:
        """Read the job again, and return whether it has been neither canceled nor requeued."""
        job = _show("job", self.id, _CONTROLLER_PAUSES if self.fields else ())
        if job.get("JobState") != "RUNNING" or job["Restarts"] != str(self.restarts):
            return False
        self.fields = job
        self.removed = expand(self.hosts) - expand(job["NodeList"])
        return True

    @property
    def has_lost_first_node(self) -> bool:
        """Whether Slurm has removed the node that runs the batch script."""
        return self._first_host in self.removed

    def requeue(self) -> bool:
        """Requeue the job, and return whether that has succeeded."""
        return _retry("scontrol", "requeue", self.id) is not None

    def cancel(self) -> None:
        """End the job and release its nodes."""
        _retry("scancel", self.id)

    def terminate_step(self) -> None:
        """Send SIGTERM to all tasks of this process's step."""
        _retry("scancel", "--signal=TERM", f"{self.id}.{os.environ['SLURM_STEP_ID']}")

    def exclude(self, hosts: str) -> None:
        """Replace the excluded nodes. Slurm accepts this only for a job that is not running."""
        _retry("scontrol", "update", f"JobId={self.id}", f"ExcNodeList={hosts}")

    def _can_replace_node(self, bad_nodes: Sequence[str]) -> bool:
        if not self.fields or len(bad_nodes) >= MAX_EXCLUSIONS:
            return False
        if "HetJobId" in self.fields or expand(self.fields["ReqNodeList"]):
            return False
        excluded = expand(self.fields["ExcNodeList"]).union(bad_nodes)
        return len(self._candidates() - excluded) > self.size

    def exclusions(self, bad_nodes: Sequence[str], earlier: Sequence[str]) -> list[str]:
        """Return the user's exclusions, and the latest bad nodes that the job can do without.

        `earlier` lists the bad nodes before this allocation, which the user has not excluded.
        """
        excluded = expand(self.fields["ExcNodeList"]).difference(earlier)
        remaining = self._candidates() - excluded
        required = expand(self.fields["ReqNodeList"])
        for node in reversed(bad_nodes[-MAX_EXCLUSIONS:]):
            # If sinfo keeps failing, there are no candidates, which must not erase the exclusions.
            if node not in required and (not remaining or len(remaining - {node}) >= self.size):
                remaining.discard(node)
                excluded.add(node)
        return sorted(excluded)

    def _candidates(self) -> set[str]:
        """Return the working nodes that are equipped like one of this allocation."""
        job = self.fields
        columns = "%N %m %c %G" if job.get("Features") in (None, "(null)") else "%N %m %c %G %f"
        query = "sinfo", "--noheader", "--Node", f"--partition={job['Partition']}", "-o", columns
        rows = re.findall(r"^(\S+) (\d+) (.*)", _retry(*query) or "", re.MULTILINE)
        own = expand(self.hosts)
        suitable = {(int(memory), kind) for node, memory, kind in rows if node in own}
        nodes = {
            node
            for node, memory, kind in rows
            if any(kind == same and int(memory) >= enough for enough, same in suitable)
        }
        if reservation := job.get("Reservation"):
            nodes &= expand(_show("reservation", reservation).get("Nodes", ""))
        broken = _retry(*query[:-1], "%N", "--states=down,drain,fail,no_respond") or ""
        return nodes.difference(broken.split())


def _read_directives(script: str) -> str:
    """Return the options of the `#SBATCH` lines that precede the first command, as sbatch does."""
    header = takewhile(lambda line: line.strip()[:1] in ("", "#"), script.split("\n"))
    return " ".join(re.findall(r"^#SBATCH([^#\n]*)", "\n".join(header), re.MULTILINE))


def parse_notice(options: str, variable: str | None) -> int:
    """Return the seconds before the time limit at which the tasks get SIGTERM; 0 if they do not."""
    *_, value = "", *re.findall(r"--signal[= ]+['\"]?([\w:@]+)", options)
    match = re.fullmatch(r"(?:R:)?(?:SIGTERM|TERM|15)(?:@(\d+))?", variable or value)
    return int(match[1] or _DEFAULT_NOTICE) if match else 0


def first_host(hosts: str) -> str:
    """Return `gpu-07` for `gpu-[07-09,12],cpu1`. A container may lack scontrol for this."""
    return re.sub(r"\[(\d+)[^]]*\]", r"\1", hosts).partition(",")[0]


def expand(hosts: str) -> set[str]:
    """Return the names in one of Slurm's host lists."""
    if hosts in ("", "(null)"):
        return set()
    return set((_run("scontrol", "show", "hostnames", hosts) or hosts).split())


def _show(entity: str, name: str, pauses: Sequence[float] = _COMMAND_PAUSES) -> dict[str, str]:
    """Return the fields of a job, node or reservation; empty if Slurm does not reply."""
    reply = _retry("scontrol", "show", entity, name, pauses=pauses) or ""
    fields = _parse_fields(reply)
    if "HetJobId" in fields:  # A heterogeneous job has one record for each component.
        records = re.split(r"\n(?=JobId=\d+ HetJobId=)", reply)
        components = [_parse_fields(record) for record in records]
        fields["NodeList"] = ",".join(each["NodeList"] for each in components)
        # A pending component has a range of sizes.
        fields["NumNodes"] = str(sum(int(each["NumNodes"].split("-")[0]) for each in components))
    return fields


def _parse_fields(record: str) -> dict[str, str]:
    fields = re.findall(r"(?<!\S)(\w+)=(\S*)", record)
    # The first occurrence of a key counts, because the job's command follows the other fields, and
    # may contain text that looks like a field.
    return dict(reversed(fields))


def _retry(*command: str, pauses: Sequence[float] = _COMMAND_PAUSES) -> str | None:
    for pause in pauses if shutil.which(command[0]) else ():
        if (reply := _run(*command)) is not None:
            return reply
        time.sleep(pause)
    return _run(*command)


def _run(*command: str) -> str | None:
    """Return the output of one of Slurm's commands, or ``None`` after it has printed an error."""
    try:
        return subprocess.check_output(
            command,
            stdin=subprocess.DEVNULL,
            timeout=_COMMAND_TIMEOUT,
            errors="replace",
        )
    except (OSError, subprocess.SubprocessError):
        return None
