"""Tests that all events round-trip and that stored encodings of the stable events still decode."""

from __future__ import annotations

import fnmatch
import typing

import msgspec
import pytest

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit.events import AREAS, STABLE_EVENTS, Event, Heartbeat, JobSubmitted, kind_of
from reknit.events.subjects import LEDGER_SUBJECT, STORED_SUBJECTS, job_and_area, subject_of
from support.samples import CORPUS, SAMPLES, STABLE_SAMPLES, name_of

IDS = [name_of(sample) for sample in SAMPLES]


def area_of(sample: Event | Heartbeat) -> object:
    return AREAS[name_of(sample).partition(".")[0]]


@pytest.mark.parametrize("sample", STABLE_SAMPLES, ids=name_of)
def test_stored_bytes_decode_to_the_same_value(sample: Event | Heartbeat) -> None:
    data = (CORPUS / f"{name_of(sample)}.bin").read_bytes()
    assert msgpack_codec.decode(data, area_of(sample)) == sample


@pytest.mark.parametrize("sample", SAMPLES, ids=IDS)
def test_event_round_trips(sample: Event | Heartbeat) -> None:
    assert msgpack_codec.decode(msgpack_codec.encode(sample), area_of(sample)) == sample


def test_every_type_has_a_sample() -> None:
    types = {kind for union in AREAS.values() for kind in (typing.get_args(union) or (union,))}
    assert types == {type(sample) for sample in SAMPLES}


def test_corpus_has_exactly_the_stable_events() -> None:
    stable = {kind_of(kind) for kind in STABLE_EVENTS}
    assert {path.stem for path in CORPUS.iterdir()} == stable


@pytest.mark.parametrize("sample", STABLE_SAMPLES, ids=name_of)
def test_samples_use_non_default_values(sample: Event | Heartbeat) -> None:
    """A sample must not use default values, which would hide a field that fails to decode.

    Fields that were added after the encoding was stored are exempt, and so is `verify_weights`,
    whose default has changed since.
    """
    data = msgpack_codec.unpack((CORPUS / f"{name_of(sample)}.bin").read_bytes())
    data.pop("verify_weights", None)
    for field in msgspec.structs.fields(sample):
        if field.encode_name in data and field.default is not msgspec.NODEFAULT:
            assert getattr(sample, field.name) != field.default, field.name


def test_submission_stores_default_values() -> None:
    """The meaning of a stored run must not depend on the defaults of the release that reads it."""
    stored = msgpack_codec.unpack(msgpack_codec.encode(JobSubmitted("r", "train.py")))
    assert set(stored) == {"kind", *JobSubmitted.__struct_fields__}


def test_stored_submission_is_not_subject_to_the_limits_of_input() -> None:
    spec = JobSubmitted("r", "train.py", slots=10**6, verify_weights=False, transport="other")
    assert msgpack_codec.decode(msgpack_codec.encode(spec), AREAS["job"]) == spec


@pytest.mark.parametrize("sample", SAMPLES, ids=IDS)
def test_unknown_field_is_ignored(sample: Event | Heartbeat) -> None:
    plain = msgpack_codec.unpack(msgpack_codec.encode(sample))
    assert (
        msgpack_codec.decode(
            msgpack_codec.pack({**plain, "from_the_future": [1, {"a": b"b"}]}), area_of(sample)
        )
        == sample
    )


@pytest.mark.parametrize("sample", SAMPLES, ids=IDS)
def test_only_fields_with_defaults_may_be_missing(sample: Event | Heartbeat) -> None:
    plain = msgpack_codec.unpack(msgpack_codec.encode(sample))
    for field in msgspec.structs.fields(sample):
        without = msgpack_codec.pack({k: v for k, v in plain.items() if k != field.encode_name})
        if field.required:
            with pytest.raises(WireError, match=f"`{field.encode_name}`"):
                msgpack_codec.decode(without, area_of(sample))
        else:
            msgpack_codec.decode(without, area_of(sample))


@pytest.mark.parametrize("sample", [s for s in SAMPLES if isinstance(s, Event)], ids=kind_of)
def test_event_subject_is_stored_and_contains_job_and_area(sample: Event) -> None:
    subject = subject_of("job-1", sample)
    job, area = job_and_area(subject)
    assert (
        (job, area)
        == job_and_area(f"live.{subject}")
        == ("job-1", kind_of(sample).partition(".")[0])
    )
    assert (
        sum(
            fnmatch.fnmatch(subject, one.replace(">", "*"))
            for one in (*STORED_SUBJECTS, LEDGER_SUBJECT)
        )
        == 1
    )


def test_all_areas_but_heartbeats_are_stored() -> None:
    assert {subject.split(".")[2] for subject in STORED_SUBJECTS} == set(AREAS) - {"heartbeat"}
