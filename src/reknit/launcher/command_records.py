"""Records whether a command's run has ended, so that a repeated command can find it."""

from __future__ import annotations

import contextlib
import hashlib

from reknit._utils import output
from reknit._utils.errors import ReknitError, RunFailed
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.storage import call_within
from reknit.config.home import Home, JobDirectory
from reknit.config.settings import Settings

from .claim_files import AcquiredClaim
from .job_name import ReservedName, encode_command
from .user_script import Script


class CommandRecords:
    """Writes and searches the records of one command's runs.

    A marker file in the job's directory exists until the command succeeds. It lets a later
    identical command suggest resuming that job. Under Slurm, the claim file also records the end.
    """

    def __init__(self, settings: Settings, script: Script, home: Home) -> None:
        self._home = home
        self._may_resume = settings.checkpoint.resume == "auto"
        command = encode_command(settings, script)
        self._marker = f"unfinished-{hashlib.sha256(command).hexdigest()[:16]}"

    def suggest_resume(self, reserved: ReservedName) -> None:
        """Print a notice if the command starts a new run, but could resume an unfinished one."""
        if reserved.resumes or not self._may_resume:
            return
        # The notice must not keep a job from starting.
        with contextlib.suppress(ReknitError, OSError):
            notice = call_within(
                lambda: self._describe_unfinished_run(reserved.name), self._home.root
            )
            if notice is not None:
                output.note(notice)

    def record_start(self, directory: JobDirectory) -> None:
        """Mark the job as an unfinished job of this command."""
        with contextlib.suppress(OSError):
            (directory.path / self._marker).touch()

    def record_exit(
        self,
        directory: JobDirectory,
        code: int,
        slurm_claim: AcquiredClaim | None,
        *,
        left_loop_early: bool = False,
    ) -> None:
        """Record that the run has completed or failed, if the launcher's exit code shows that."""

        def record() -> None:
            if slurm_claim is not None:
                slurm_claim.mark_ended()
            if code == 0 and not left_loop_early:
                for marker in directory.path.glob("unfinished-*"):
                    marker.unlink(missing_ok=True)

        if code in (0, RunFailed.exit_code):
            # A failure to write the records must not change the run's exit code.
            with contextlib.suppress(ReknitError, OSError):
                call_within(record, directory.path)

    def _describe_unfinished_run(self, own_name: str) -> str | None:
        """Return a notice about the latest other job of this command that can be resumed."""
        markers = (self._home.root / "jobs").glob(f"*/{self._marker}")
        jobs = [JobDirectory(marker.parent) for marker in markers]
        for job in sorted(jobs, key=lambda job: job.last_used_at, reverse=True):
            if job.name == own_name or job.claimed():
                continue
            for listed in list_checkpoints(job.checkpoint_dir(), job.name, timeout=0.0):
                if listed.manifest is not None:
                    return (
                        "starting at step 0, but an unfinished run of this command has a "
                        f"checkpoint at step {listed.manifest.step}; to resume that run, add "
                        f"--job {job.name}"
                    )
        return None
