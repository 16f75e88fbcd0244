"""Tests the phases through which a joining worker enters the ring."""

from reknit.worker.ring.runtime.joining.admission import Admission, AdmissionPhase


def test_attempts_from_before_the_admission_do_not_count_as_failures() -> None:
    admission = Admission()
    admission.follow(1)
    admission.record_failure(started_in=1)
    admission.admit(2)
    admission.record_failure(started_in=1)
    assert admission.failed_attempts == 0

    admission.record_failure(started_in=2)
    assert admission.failed_attempts == 1


def test_stream_can_end_before_the_worker_learns_of_its_admission() -> None:
    admission = Admission()
    admission.follow(1)
    admission.record_stream_end(2)
    admission.admit(2)
    assert admission.phase is AdmissionPhase.COMPLETE
