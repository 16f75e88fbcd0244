"""Describes the verdicts on a run's resumes for the status, the alerts and the final summary."""

from __future__ import annotations

from reknit._utils.formatting import format_count
from reknit.events import ResumeChecked

from .status import Status

_NOT_TESTED = (
    "resume not tested: a test needs a script in restart mode that runs enough steps in a loop "
    "of reknit.State (--test-resume-at selects the step)"
)


def describe_check(check: ResumeChecked, *, detail: bool = True) -> str:
    """Describe one verdict, for example `resume differs after step 40: ...`."""
    subject = "resume test:" if check.test else "resume"
    text = f"{subject} {check.verdict} after step {check.step}"
    if check.verdict == "verified":
        return f"{text} ({format_count(check.compared_steps, 'compared step')})"
    if detail and check.detail:
        return f"{text}: {check.detail}"
    return text


def summarize_checks(
    status: Status, *, ended: bool, detail: bool = True, verified: bool = True
) -> list[str]:
    """Describe the run's least exact resume and the result of `--test-resume`.

    Most runs have neither.

    Args:
        status: The status of the job.
        ended: Whether the run has ended, so that a test without a verdict will not get one.
        detail: Whether to include what differs.
        verified: Whether to list the tests that have passed.
    """
    least_exact = status.resumes.mismatch or status.resumes.inconclusive
    checks = dict.fromkeys(
        check
        for check in (least_exact, *status.resumes.tests)
        if check is not None and (verified or check.verdict != "verified")
    )
    lines = [describe_check(check, detail=detail) for check in checks]
    if status.resumes.tests and status.resumes.mismatch is None:
        lines.append(_describe_untested(status.resumes.tests))
        # A passed test must not appear to cover this resume.
        if status.resumes.unverified is not None:
            lines.append(describe_check(status.resumes.unverified, detail=False))
    if ended and status.spec is not None:
        is_requested = status.spec.test_resume or status.spec.test_resume_at > 0
        if is_requested and not status.resumes.tests:
            lines.append(_NOT_TESTED)
    return lines


def decisive_test(status: Status) -> ResumeChecked | None:
    """Return the latest resume test that was not verified, or else the latest test."""
    return max(
        status.resumes.tests, key=lambda test: (test.verdict != "verified", test.step), default=None
    )


def _describe_untested(tests: tuple[ResumeChecked, ...]) -> str:
    """Describe the limits of the tests, which cannot detect unsaved state before it changes."""
    untested = f"state that first changes after step {max(test.step for test in tests)}"
    if any(test.tests_later_epoch for test in tests):
        return f"resume was tested beyond the first epoch; {untested} was not tested"
    return f"resume was not tested beyond the first epoch; {untested} was not tested"
