"""Describes the verdicts on a run's resumes for the status, the alerts and the launcher's final line."""

from __future__ import annotations

from reknit.events import ResumeChecked

from .status import Status

_NOT_TESTED = (
    "resume not tested: --test-resume needs a script in restart mode that runs enough steps in a loop of reknit.State"
)


def describe_check(check: ResumeChecked, *, detail: bool = True) -> str:
    """Describe one verdict, for example `resume differs after step 40: ...`."""
    subject = "resume test:" if check.test else "resume"
    text = f"{subject} {check.verdict} after step {check.step}"
    return f"{text}: {check.detail}" if detail and check.detail else text


def summarize_checks(status: Status, *, ended: bool, detail: bool = True) -> list[str]:
    """Describe the run's first resume that differed and the result of `--test-resume`. Most runs have neither.

    Args:
        status: The status of the job.
        ended: Whether the run has ended, so that a test without a verdict will not get one.
        detail: Whether to include what was compared or what differs.
    """
    checks = dict.fromkeys(check for check in (status.resume_mismatch, status.resume_test) if check is not None)
    lines = [describe_check(check, detail=detail) for check in checks]
    if ended and status.spec is not None and status.spec.test_resume and status.resume_test is None:
        lines.append(_NOT_TESTED)
    return lines
