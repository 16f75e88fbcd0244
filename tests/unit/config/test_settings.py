from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from reknit._utils.errors import UsageError
from reknit.config import settings
from reknit.config.resolve import (
    InvalidSettingError,
    check_spelling,
    from_environment,
    resolve,
    unknown_env,
)
from reknit.config.value_types import NodeSpan


@pytest.mark.parametrize(
    ("flag", "env", "toml", "pyproject", "value", "source"),
    [
        (7, {"REKNIT_SLOTS": "6"}, "slots = 5", "slots = 4", 7, "flag --slots"),
        (0, {"REKNIT_SLOTS": "6"}, "slots = 5", "slots = 4", 0, "flag --slots"),
        (None, {"REKNIT_SLOTS": "6"}, "slots = 5", "slots = 4", 6, "environment REKNIT_SLOTS"),
        (None, {"REKNIT_SLOTS": ""}, "slots = 5", "slots = 4", 5, "reknit.toml"),
        (None, {}, "slots = 5", "slots = 4", 5, "reknit.toml"),
        (None, {}, None, "slots = 4", 4, "pyproject.toml"),
        (None, {}, "keep = 1", "slots = 4", 4, "pyproject.toml"),
        (None, {}, None, None, 0, "default"),
    ],
)
def test_precedence(
    tmp_path: Path,
    flag: int | None,
    env: dict[str, str],
    toml: str | None,
    pyproject: str | None,
    value: int,
    source: str,
) -> None:
    if toml is not None:
        (tmp_path / "reknit.toml").write_text(toml)
    if pyproject is not None:
        (tmp_path / "pyproject.toml").write_text(
            f"[project]\nname = 'x'\n[tool.reknit]\n{pyproject}\n"
        )
    found = resolve({"slots": flag}, env, tmp_path)
    assert found.options.slots == value
    assert found.sources["slots"].endswith(source)


@pytest.mark.parametrize(
    ("variable", "text", "where", "value"),
    [
        ("PET_NNODES", "1:4", ("job", "nnodes"), NodeSpan(1, 4)),
        ("PET_NNODES", "4,1,2", ("job", "nnodes"), NodeSpan(1, 4, (1, 2, 4))),
        ("REKNIT_NNODES", "2:7:2", ("job", "nnodes"), NodeSpan(2, 6, (2, 4, 6))),
        ("REKNIT_NNODES", "1,2", ("job", "nnodes"), NodeSpan(1, 2)),
        ("PET_NPROC_PER_NODE", "auto", ("job", "nproc_per_node"), "auto"),
        ("PET_RDZV_ID", "abc", ("torchrun", "rdzv_id"), "abc"),
        ("PET_RDZV_ENDPOINT", "host:4222", ("torchrun", "rdzv_endpoint"), "host:4222"),
        ("PET_NODE_RANK", "01", ("torchrun", "node_rank"), 1),
        ("PET_NPROC_PER_NODE", "2", ("job", "nproc_per_node"), 2),
        ("REKNIT_LOG_LEVEL", "DEBUG", ("log", "log_level"), "debug"),
        ("PET_MAX_RESTARTS", "3", ("options", "max_restarts"), 3),
        ("PET_LOCAL_ADDR", "10.0.0.1", ("node", "host"), "10.0.0.1"),
        ("REKNIT_RESUME", "latest", ("checkpoint", "resume"), "latest"),
        ("REKNIT_ALLOW_CHAOS", "yes", ("job", "allow_chaos"), True),
        ("REKNIT_LAST_CALL", "0.5", ("options", "last_call"), 0.5),
        ("REKNIT_VERIFY_WEIGHTS", "0", ("options", "verify_weights"), False),
        ("REKNIT_NUMERICS", "relaxed", ("options", "numerics"), "relaxed"),
    ],
)
def test_environment(
    tmp_path: Path, variable: str, text: str, where: tuple[str, str], value: Any
) -> None:
    found = resolve({}, {variable: text}, tmp_path)
    assert getattr(getattr(found, where[0]), where[1]) == value
    assert found.sources[where[1]] == f"environment {variable}"


@pytest.mark.parametrize(
    ("text", "value"),
    [("s3://bucket/x", "s3://bucket/x"), ("file:///tmp/x", "/tmp/x"), ("a:b/c", "a:b/c")],
)
def test_checkpoint_dir_accepts_path_or_url(tmp_path: Path, text: str, value: str) -> None:
    assert resolve({"checkpoint_dir": text}, {}, tmp_path).checkpoint.checkpoint_dir == value


def test_no_two_structs_declare_the_same_setting() -> None:
    names = [name for group in settings.GROUPS.values() for name in group.__struct_fields__]
    assert sorted(names) == sorted(settings.SETTINGS)


def test_reknit_variable_overrides_torchrun_variable(tmp_path: Path) -> None:
    found = resolve({}, {"PET_NNODES": "1:4", "REKNIT_NNODES": "2"}, tmp_path)
    assert found.job.nnodes == NodeSpan(2, 2)


@pytest.mark.parametrize(
    ("content", "expected", "hint"),
    [
        ("slot = 3", "'slot' is not a setting", "did you mean 'slots'?"),
        ("checkpoint-every-step = 3", "is not a setting", "did you mean 'checkpoint_every_steps'?"),
        ("zzz = 3", "'zzz' is not a setting", "list all settings with `reknit config show`"),
        ("slots = ", "is not valid TOML", ""),
        (
            "slots = 'many'",
            "slots must be an integer from 0 to 65536, not 'many' (from file",
            "micro-batches per training step",
        ),
        ("slots = true", "slots must be an integer", ""),
        ("slots = 1.5", "slots must be an integer", ""),
        ("job = 3", "job must be a name", ""),
        ("allow_chaos = 'perhaps'", "allow_chaos must be true or false", ""),
        ("resume = true", "resume must be auto, latest, never or a run ID", ""),
        ("last_call = nan", "last_call must be a number", ""),
        ('numerics = "loose"', "numerics must be strict or relaxed", ""),
        ("last_call = inf", "last_call must be a number", ""),
        ("nnodes = '1:2:3:4'", "nnodes must be a number of nodes, a list", ""),
    ],
)
def test_invalid_config_file_error_names_file_and_gives_hint(
    tmp_path: Path, content: str, expected: str, hint: str
) -> None:
    (tmp_path / "reknit.toml").write_text(content + "\n")
    with pytest.raises(UsageError) as raised:
        resolve({}, {}, tmp_path)
    assert expected in str(raised.value)
    assert "reknit.toml" in str(raised.value)
    assert hint in raised.value.hint


@pytest.mark.parametrize("value", ["[1, 2, 4]", "'1,2,4'"])
def test_config_file_accepts_a_list_of_node_counts(tmp_path: Path, value: str) -> None:
    (tmp_path / "reknit.toml").write_text(f"nnodes = {value}\n")
    assert resolve({}, {}, tmp_path).job.nnodes == NodeSpan(1, 4, (1, 2, 4))


def test_keys_may_be_written_with_hyphens(tmp_path: Path) -> None:
    (tmp_path / "reknit.toml").write_text(
        'checkpoint-every-steps = 5\nnnodes = 3\nnproc-per-node = "auto"\n'
    )
    found = resolve({}, {}, tmp_path)
    assert found.options.checkpoint_every_steps == 5
    assert found.job.nnodes == NodeSpan(3, 3)
    assert found.job.nproc_per_node == "auto"


def test_invalid_pyproject_is_ignored_without_reknit_section(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text("[broken")
    assert resolve({}, {}, tmp_path).options.slots == 0
    (tmp_path / "pyproject.toml").write_text("[tool.reknit\nslots = 3")
    with pytest.raises(UsageError, match="not valid TOML"):
        resolve({}, {}, tmp_path)


def test_every_setting_is_documented_and_its_default_is_valid(tmp_path: Path) -> None:
    found = resolve({}, {}, tmp_path)
    for name in settings.SETTINGS:
        value, doc = found.value_of(name), settings.get_help_text(name)
        assert not found.given(name)
        assert len(doc) > 20
        assert doc.endswith(".") or "default" in doc
        again = resolve({name: value}, {}, tmp_path)
        assert again.sources[name] == (
            "default" if value is None else f"flag {settings.flag_of(name)}"
        )


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("alert_format", "slak"),
        ("alert_severity", "error"),
        ("monitor_port", "x"),
        ("log_level", "loud"),
    ],
)
def test_invalid_value_names_the_setting_and_its_source(
    tmp_path: Path, name: str, value: str
) -> None:
    variable = f"REKNIT_{name.upper()}"
    with pytest.raises(InvalidSettingError) as raised:
        resolve({}, {variable: value}, tmp_path)
    assert str(raised.value).startswith(f"{name} ")
    assert f"(from environment {variable})" in str(raised.value)


def test_secrets_appear_in_neither_errors_nor_repr(tmp_path: Path) -> None:
    with pytest.raises(InvalidSettingError) as raised:
        resolve({}, {"REKNIT_ALERT_WEBHOOK": "ftp://hunter2"}, tmp_path)
    assert "hunter2" not in str(raised.value)
    assert "hunter2" not in repr(resolve({}, {"REKNIT_SECRET": "hunter2"}, tmp_path))


def test_child_process_receives_the_exported_settings_of_the_file(tmp_path: Path) -> None:
    (tmp_path / "reknit.toml").write_text(
        'alert_webhook = "http://x/"\nprovider_jobs = ["a", "b"]\n'
        'monitor_port = 8080\nsecret = "s"\n'
    )
    found = resolve({}, {"REKNIT_MONITOR_PORT": "9090"}, tmp_path)
    assert found.monitor == settings.MonitorSettings(
        alert_webhook="http://x/", provider_jobs="a,b", monitor_port=9090
    )
    assert from_environment(settings.MonitorSettings, found.exported()) == found.monitor
    assert "REKNIT_SECRET" not in found.exported()


@pytest.mark.parametrize("variable", ["REKNIT_CHECKPOINTS_DIR", "REKNIT_SLOT", "REKNIT_SECRETS"])
def test_misspelled_variable_is_refused(variable: str) -> None:
    with pytest.raises(UsageError, match=variable):
        check_spelling({variable: "1"})


def test_variables_of_other_programs_are_accepted() -> None:
    """The recipes in infra/ define some of these."""
    names = "SCRIPT", "SHARED_SECRET", "NATS_PASSWORD", "BROKER_HOST", "WEB_PORT", "UP_FLAGS"
    env = {f"REKNIT_{name}": "1" for name in names}
    assert len(unknown_env(env)) == len(names)
    check_spelling(env | {"REKNIT_SLOT": ""})


def test_unknown_variables_are_detected() -> None:
    env = {
        "REKNIT_SLOT": "1",
        "REKNIT_SLOTS": "1",
        "REKNIT_TRACE_DIR": "x",
        "PATH": "x",
        "PET_OTHER": "x",
    }
    assert unknown_env(env) == [("REKNIT_SLOT", "REKNIT_SLOTS")]


def test_variables_of_kubernetes_services_are_not_settings(tmp_path: Path) -> None:
    env = dict.fromkeys(("REKNIT_PORT", "REKNIT_WEB_PORT", "REKNIT_PORT_80_TCP"), "tcp://a:80")
    env |= {"REKNIT_MONITOR_PORT": "udp://a:80", "REKNIT_SERVICE_HOST": "a"}
    settings = resolve({}, env | {"REKNIT_HEALTH_PORT": "81"}, tmp_path)
    assert [name for name in settings.sources if settings.given(name)] == ["health_port"]
    assert unknown_env(env) == []


def test_variables_in_the_monitoring_guide_are_known_settings() -> None:
    text = (Path(__file__).parents[3] / "docs/how-to/monitor-a-job.md").read_text()
    assert unknown_env(dict.fromkeys(re.findall(r"REKNIT_[A-Z_]+[A-Z]\b", text), "")) == []
