"""Values and files as people, Windows editors and env files write them."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest

from reknit._utils.errors import UsageError
from reknit.config import limits
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, read_secret
from reknit.config.resolve import resolve
from reknit.config.settings import SETTINGS
from reknit.deploy.broker_lookup import parse_endpoint
from reknit.events.options import MAX_SLOTS

PATHS = [
    "checkpoint_dir",
    "log_dir",
    "data_dir",
    "home",
    "secret_file",
    "preempt_file",
    "accelerate_config",
    "monitor_token_file",
]
VERBATIM = ["nats_system_password", "duplicate_stdout_filters", "duplicate_stderr_filters"]


def value_of(name, text, directory):
    settings = resolve({}, {f"REKNIT_{name.upper()}": text}, directory)
    return settings.value_of(name)


@pytest.fixture(autouse=True)
def user_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))


def test_whitespace_around_a_value_is_ignored(tmp_path):
    for name in set(SETTINGS) - set(VERBATIM):
        if (default := SETTINGS[name].default) is not None:
            assert value_of(name, f" {default} \r", tmp_path) == default, name
    assert value_of("job", "demo\r", tmp_path) == "demo"
    assert value_of("rdzv_id", " 17 ", tmp_path) == "17"


@pytest.mark.parametrize("name", VERBATIM)
def test_whitespace_is_kept_where_it_has_a_meaning(tmp_path, name):
    assert value_of(name, " error ", tmp_path) == " error "


def test_blank_variable_does_not_override_the_file(tmp_path):
    (tmp_path / "reknit.toml").write_text('checkpoint_dir = "/mnt/ck"')
    assert value_of("checkpoint_dir", "\r", tmp_path) == "/mnt/ck"


def test_every_setting_with_a_path_is_listed():
    for name in SETTINGS:
        if SETTINGS[name].metavar.startswith(("DIR", "FILE", "PATH")):
            assert name in PATHS


@pytest.mark.parametrize("name", PATHS)
def test_path_has_the_same_rules_in_flags_variables_and_files(tmp_path, name):
    def from_each_source(text):
        yield lambda: resolve({name: text}, {}, tmp_path / "none")
        yield lambda: resolve({}, {f"REKNIT_{name.upper()}": text}, tmp_path / "none")
        (tmp_path / "reknit.toml").write_text(f"{name} = '{text}'")
        yield lambda: resolve({}, {}, tmp_path)

    for read in from_each_source(" ~/a b "):
        assert read().value_of(name) == f"{tmp_path}/a b"
    for read in from_each_source("$HOME/a"):
        with pytest.raises(UsageError, match="was not expanded"):
            read()


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("${SCRATCH}/ck", "was not expanded"),
        ('"/mnt/ck"', "starts with a quote"),
        ("'s3://bucket/runs'", "starts with a quote"),
        ("“/mnt/ck”", "starts with a quote"),
        ("s3:/bucket/runs", "damaged URL"),
        ("s3//bucket/runs", "damaged URL"),
        ("S3:bucket/runs", "damaged URL"),
        ("gs:\\\\bucket", "damaged URL"),
        ("://bucket/runs", "damaged URL"),
        ("file://mnt/ck", "damaged URL"),
        ("server:/export/ck", "damaged URL"),
        ("/mnt\r/ck", "invisible character"),
        ("s3://bucket\r/runs", "invisible character"),
        ("~no-such-user/ck", "unknown home directory"),
    ],
)
def test_damaged_path_is_refused(tmp_path, text, problem):
    with pytest.raises(UsageError, match=problem) as raised:
        value_of("checkpoint_dir", text, tmp_path)
    assert repr(text) in str(raised.value)


@pytest.mark.parametrize(
    "text",
    [
        "s3://bucket/a b/",
        "s3/runs",
        "files/ck",
        "lr:0.1/ck",
        "runs/12:30:/ck",
        "./$odd",
        "./s3:/bucket",
        "/mnt/it's $5/~",
        "/mnt/ends in a space /",
        "训练/caf\udce9",
    ],
)
def test_unusual_path_is_kept(tmp_path, text):
    assert value_of("checkpoint_dir", text, tmp_path) == text


def test_url_is_refused_for_a_local_path(tmp_path):
    with pytest.raises(UsageError, match="is a URL, not a local path"):
        value_of("log_dir", "s3://bucket/logs", tmp_path)


def test_paths_outside_the_table_of_settings_follow_the_rules(tmp_path):
    assert Home.at("~/state\r").root == tmp_path / "state"
    assert value_of("discover", "file: ~/hosts\r", tmp_path) == f"file:{tmp_path}/hosts"
    (tmp_path / "endpoint.json").write_bytes(codecs.BOM_UTF8 + b'{"url": "nats://a:1"}\r\n')
    assert parse_endpoint("~/endpoint.json") == Endpoint(url="nats://a:1")


def test_error_in_an_endpoint_file_names_its_line(tmp_path):
    (tmp_path / "endpoint.json").write_text('{\n"url": nats}')
    with pytest.raises(UsageError, match=r"not an endpoint file: .* line 2"):
        parse_endpoint(str(tmp_path / "endpoint.json"))


@pytest.mark.parametrize("name", ["reknit.toml", "pyproject.toml"])
def test_settings_file_is_read_as_utf8_or_refused(tmp_path, name):
    text = "# café\r\n" + "[tool.reknit]\r\n" * (name == "pyproject.toml") + "keep = 7\r\n"
    for encoding in ("utf-8", "utf-8-sig"):
        (tmp_path / name).write_bytes(text.encode(encoding))
        assert resolve({}, {}, tmp_path).checkpoint.keep == 7
    for encoding in ("utf-16", "cp1252"):
        (tmp_path / name).write_bytes(text.encode(encoding))
        with pytest.raises(UsageError, match="is not UTF-8 text: line 1"):
            resolve({}, {}, tmp_path)
    (tmp_path / name).write_bytes(text.replace("é", "e").encode("utf-16-le"))
    with pytest.raises(UsageError, match="not valid TOML"):
        resolve({}, {}, tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        "[[tool.reknit]]\nkeep = 7",
        "[tool]\nreknit.keep = 7\n[broken",
        "[reknit]\nkeep = 7",
        "[tool.Reknit]\nkeep = 7",
    ],
)
def test_misspelled_table_in_pyproject_is_not_ignored(tmp_path, text):
    (tmp_path / "pyproject.toml").write_text(text)
    with pytest.raises(UsageError, match=r"pyproject\.toml"):
        resolve({}, {}, tmp_path)


def test_pyproject_of_other_tools_may_have_another_encoding(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "André"', encoding="latin-1")
    assert resolve({}, {}, tmp_path).sources["keep"] == "default"


def test_dangling_link_to_settings_is_refused(tmp_path):
    (tmp_path / "reknit.toml").symlink_to("not-mounted/reknit.toml")
    with pytest.raises(UsageError, match="No such file"):
        resolve({}, {}, tmp_path)


@pytest.mark.parametrize("data", [b"abc", b" abc\r\n", b"a\r\nb\rc\n", b'"$a b"', "é\0".encode()])
def test_secret_equals_the_text_that_python_reads(tmp_path, data):
    file = tmp_path / "secret"
    file.write_bytes(data)
    expected = file.read_text(encoding="utf-8").strip()
    assert read_secret(file) == expected
    file.write_bytes(codecs.BOM_UTF8 + data)
    assert read_secret(file) == expected


@pytest.mark.parametrize(
    ("name", "limit"),
    [
        ("nnodes", limits.MAX_NODES),
        ("nproc_per_node", limits.MAX_PROCESSES_PER_NODE),
        ("reduction_servers", limits.MAX_PROCESSES_PER_NODE),
        ("threads", limits.MAX_THREADS),
        ("slots", MAX_SLOTS),
        ("block_size", MAX_SLOTS),
    ],
)
def test_number_is_accepted_up_to_its_limit(tmp_path, name, limit):
    assert str(value_of(name, str(limit), tmp_path)) == str(limit)
    with pytest.raises(UsageError, match=f"{name} must be .*{limit}"):
        value_of(name, str(limit + 1), tmp_path)


def test_huge_range_of_nodes_is_refused(tmp_path):
    with pytest.raises(UsageError, match="nnodes must be"):
        value_of("nnodes", f"1:{10**30}:2", tmp_path)


@pytest.mark.parametrize("text", ['job = "{}"', 'health_check = "{}"', "{} = 1"])
def test_error_does_not_repeat_a_huge_value(tmp_path, text):
    (tmp_path / "reknit.toml").write_text(text.format("a" * (limits.MAX_VALUE_LENGTH + 1)))
    with pytest.raises(UsageError) as raised:
        resolve({}, {}, tmp_path)
    assert len(str(raised.value)) < 1000


def test_file_is_read_up_to_the_limit(tmp_path):
    (tmp_path / "secret").write_bytes(b"a" * limits.MAX_FILE_BYTES)
    assert len(read_secret(tmp_path / "secret")) == limits.MAX_FILE_BYTES
    with pytest.raises(UsageError, match="larger than the limit of 4 MiB"):
        read_secret(Path("/dev/zero"))


def test_docs_state_the_limits():
    text = (Path(__file__).parents[3] / "docs/reference/settings.md").read_text()
    for name, limit in (vars(limits) | {"MAX_SLOTS": MAX_SLOTS}).items():
        if name.startswith("MAX_"):
            assert (f"| {limit >> 20} MiB" if "BYTES" in name else f"| {limit:,} ") in text
