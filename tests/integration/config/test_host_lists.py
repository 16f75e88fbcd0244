"""Tests for host discovery from scripts and files, name resolution, and keeping the last valid list
on errors.
"""

from __future__ import annotations

import asyncio
import socket
import time
from pathlib import Path

import psutil
import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import UsageError
from reknit.config.hosts import (
    HostIndex,
    HostSource,
    format_labels,
    parse_host_list,
    parse_labels,
    source_of,
    speed_of,
    unresolved,
)
from reknit.events import ListedHost
from reknit.launcher.host_list_watcher import HostListWatcher, read, resolve_host
from support.agents import alive
from support.buses import until


def script(directory: Path, body: str, name: str = "hosts.sh") -> HostSource:
    path = directory / name
    fresh = directory / f".{name}"
    fresh.write_text(f"#!/bin/sh\n{body}\n")
    fresh.chmod(0o755)
    fresh.replace(path)
    return HostSource("script", str(path))


def listing(directory: Path, text: str) -> HostSource:
    path = directory / "hosts"
    path.write_text(text)
    return HostSource("file", str(path))


# --- Lines ---


def test_host_list_is_parsed() -> None:
    text = (
        "n1:4\n\n  n2  # in repair until Monday\n# "
        "n3\n10.0.0.7:2\n[fd00::7]:8\nfd00:0::8\n[fd00::9]\n"
    )
    assert parse_host_list(text) == {
        "n1": 4,
        "n2": 0,
        "10.0.0.7": 2,
        "fd00::7": 8,
        "fd00::8": 0,
        "fd00::9": 0,
    }


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        ("n1\nn2:\n", 2, "invalid worker count ''"),
        ("n1:x", 1, "invalid worker count 'x'"),
        ("n1:0", 1, "invalid worker count '0'"),
        ("n1:99999", 1, "invalid worker count"),
        pytest.param("n1:" + "9" * 5000, 1, "invalid worker count", id="5000-digits"),
        ("n1:-2", 1, "invalid worker count"),
        ("n1 4", 1, "invalid host name 'n1 4'"),
        ("n1\n\n;n2", 3, "invalid host name"),
        ("-n1", 1, "invalid host name"),
        ("n1\nn2\nn1:3", 3, "n1 is listed twice"),
        ("[fd00::1", 1, "missing closing bracket"),
        ("fd00:zz::1", 1, "invalid IPv6 address"),
        ("::1\n0::1", 2, "listed twice"),
        ("Traceback (most recent call last):", 1, "invalid worker count|invalid host name"),
    ],
)
def test_invalid_line_is_reported_with_its_number(text: str, line: int, why: str) -> None:
    with pytest.raises(UsageError, match=why) as caught:
        parse_host_list(text)
    assert f"line {line} " in str(caught.value)
    assert "HOST:SLOTS" in caught.value.hint


def test_empty_list_is_rejected() -> None:
    with pytest.raises(UsageError, match="empty"):
        parse_host_list("# nothing\n\n")


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("script:/usr/bin/hosts", HostSource("script", "/usr/bin/hosts")),
        ("file:/etc/my:hosts", HostSource("file", "/etc/my:hosts")),
    ],
)
def test_discovery_source_is_parsed(text: str, found: HostSource) -> None:
    assert source_of(text) == found
    assert source_of(str(found)) == found


@pytest.mark.parametrize("text", ["", "consul:x", "dns:x", "file:", "/etc/hosts"])
def test_invalid_discovery_source_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        source_of(text)


# --- Labels ---


def test_labels_are_parsed_and_formatted() -> None:
    assert parse_labels("rack=r7, zone=b") == {"rack": "r7", "zone": "b"}
    assert parse_labels({"rack": "r7"}) == {"rack": "r7"}
    assert format_labels({"zone": "b", "rack": "r7"}) == "rack=r7,zone=b"


def test_comma_in_mapping_value_is_rejected() -> None:
    with pytest.raises(UsageError, match="invalid label"):
        parse_labels({"rack": "a,zone=b"})


def test_speed_label_error_states_valid_range() -> None:
    with pytest.raises(UsageError, match=r"between 0\.000001 and 1000000"):
        parse_labels("speed=1e7")


def test_speed_label_is_parsed() -> None:
    assert speed_of(parse_labels("speed=0.5,rack=r7")) == 0.5
    assert speed_of({"rack": "r7"}) is None
    assert speed_of({"speed": "slow"}) is None, (
        "an invalid value in an old event log must be ignored"
    )


@pytest.mark.parametrize(
    "text",
    [
        *("rack", "rack=", "=r7", "ra ck=1", "rack=a b", "rack=1,rack=2", "k=" + "x" * 300),
        *("speed=slow", "speed=0", "speed=-1", "speed=nan", "speed=inf", "speed=1e-9"),
    ],
)
def test_invalid_label_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        parse_labels(text)


# --- Reading ---


def test_hosts_are_read_from_script(tmp_path: Path) -> None:
    assert asyncio.run(read(script(tmp_path, "echo n1:2; echo noise >&2; echo n2"))) == {
        "n1": 2,
        "n2": 0,
    }


def test_hosts_are_read_from_file(tmp_path: Path) -> None:
    assert asyncio.run(read(listing(tmp_path, "n1:2\nn2\n"))) == {"n1": 2, "n2": 0}


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (
            "echo n1; echo no route to the API >&2; exit 3",
            "exited with code 3: no route to the API",
        ),
        ("kill -9 $$", "killed by SIGKILL"),
        ("printf 'n1\\377'", "not UTF-8 text"),
        ("echo n1:many", "line 1"),
        ("true", "empty"),
    ],
)
def test_script_failure_is_reported(tmp_path: Path, body: str, why: str) -> None:
    with pytest.raises(UsageError, match=why) as caught:
        asyncio.run(read(script(tmp_path, body)))
    assert str(tmp_path / "hosts.sh") in str(caught.value)
    assert caught.value.hint


def test_host_list_may_start_with_a_byte_order_mark(tmp_path: Path) -> None:
    assert asyncio.run(read(listing(tmp_path, "\ufeffn1:2\r\n"))) == {"n1": 2}
    assert asyncio.run(read(script(tmp_path, r"printf '\357\273\277n1:2'"))) == {"n1": 2}


def test_unusable_source_is_reported(tmp_path: Path) -> None:
    plain = listing(tmp_path, "n1\n")
    with pytest.raises(UsageError, match="cannot be run: Permission denied"):
        asyncio.run(read(HostSource("script", plain.path)))
    with pytest.raises(UsageError, match="cannot be run: No such file"):
        asyncio.run(read(HostSource("script", str(tmp_path / "none"))))
    with pytest.raises(UsageError, match=r"failed to read the host list .*: No such file"):
        asyncio.run(read(HostSource("file", str(tmp_path / "none"))))
    with pytest.raises(UsageError, match=r"failed to read the host list .*: Is a directory"):
        asyncio.run(read(HostSource("file", str(tmp_path))))


@pytest.mark.parametrize("last_command", ["wait", "exit"])
def test_hanging_script_is_killed_with_its_children(tmp_path: Path, last_command: str) -> None:
    pid_file = tmp_path / "pid"
    hangs = script(tmp_path, f"sleep 1000 & echo $! > {pid_file}; {last_command}")
    pid_file.touch()
    while not pid_file.read_text():  # The timeout can expire before the script has a child.
        with pytest.raises(UsageError, match=r"timed out after 0\.2 s"):
            asyncio.run(read(hangs, timeout=0.2))
    pid = int(pid_file.read_text())
    deadline = time.monotonic() + TIMEOUT
    while psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize("last_command", ["wait", "exit"])
async def test_pipes_are_closed_when_a_child_of_the_script_survives(
    tmp_path: Path, last_command: str
) -> None:
    """The child has its own session, and writes until its pipe has no reader."""
    pid_file = tmp_path / "pid"
    child = f"echo $$ > {pid_file}; while echo; do sleep 0.05; done"
    hangs = script(tmp_path, f"setsid sh -c '{child}' & {last_command}")
    pid_file.touch()
    while not pid_file.read_text():
        with pytest.raises(UsageError, match="timed out"):
            await asyncio.wait_for(read(hangs, timeout=0.2), TIMEOUT)
    await until(lambda: not alive(int(pid_file.read_text())), "the child to exit")


# --- Names ---


def test_host_names_are_resolved() -> None:
    found = asyncio.run(resolve_host("localhost"))
    assert set(found) <= {"127.0.0.1", "::1"}
    assert found
    assert asyncio.run(resolve_host("::1")) == ("::1",)


def test_overlong_host_name_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="does not resolve"):
        asyncio.run(resolve_host("x" * 80 + ".example.org"))


# --- Watch ---


class Watcher(HostListWatcher):
    def __init__(self, source: HostSource, own_address: str = "") -> None:
        self.messages: list[str] = []
        super().__init__(source, lambda text, **_: self.messages.append(text), own_address)

    def take_messages(self) -> list[str]:
        messages, self.messages = self.messages, []
        return messages


def host(name: str, slots: int = 0, *addresses: str) -> ListedHost:
    return ListedHost(host=name, slots=slots, addresses=addresses)


def test_poll_returns_list_only_when_it_changes(tmp_path: Path) -> None:
    async def scenario() -> None:
        watch = Watcher(listing(tmp_path, "10.0.0.1:2\n"))
        assert await watch.poll() == (host("10.0.0.1", 2, "10.0.0.1"),)
        assert await watch.poll() is None
        listing(tmp_path, "10.0.0.1:2\n10.0.0.2\n")
        assert await watch.poll() == (
            host("10.0.0.1", 2, "10.0.0.1"),
            host("10.0.0.2", 0, "10.0.0.2"),
        )
        assert await watch.poll() is None
        assert watch.take_messages() == []

    asyncio.run(scenario())


def test_last_valid_list_is_kept_and_error_is_reported_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        watch = Watcher(script(tmp_path, "echo 10.0.0.1"))
        good = await watch.poll()
        script(tmp_path, "echo at $$ >&2; exit 1")
        for _ in range(3):
            assert await watch.poll() is None
        messages = watch.take_messages()
        assert len(messages) == 1, "errors that differ only in a PID must be reported once"
        assert "exited with code 1: at" in messages[0]
        assert "keeping the previous list" in messages[0]
        assert watch.hosts == good
        script(tmp_path, "echo 10.0.0.1:x")
        assert await watch.poll() is None
        assert "line 1" in watch.take_messages()[0]
        script(tmp_path, "echo 10.0.0.1")
        assert await watch.poll() is None, "the list has not changed"
        assert "can be read again" in watch.take_messages()[0]
        (tmp_path / "hosts.sh").unlink()
        assert await watch.poll() is None
        assert "No such file" in watch.take_messages()[0]

    asyncio.run(scenario())


def test_unresolvable_host_is_reported_and_kept(tmp_path: Path) -> None:
    async def scenario() -> None:
        watch = Watcher(listing(tmp_path, "localhost\nno-such-host.invalid\n"))
        hosts = await watch.poll()
        assert hosts is not None
        assert hosts[1] == host("no-such-host.invalid")
        messages = watch.take_messages()
        assert len(messages) == 1
        assert "no-such-host.invalid" in messages[0]
        assert await watch.poll() is None
        assert watch.take_messages() == []

    asyncio.run(scenario())


def test_previous_addresses_are_kept_while_resolution_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first lookup uses the real resolver. Only the later failure is simulated."""

    async def scenario() -> None:
        watch = Watcher(listing(tmp_path, "localhost\n"), own_address="10.0.0.7")
        hosts = await watch.poll()

        def fails(*_args: object, **_named: object) -> None:
            raise socket.gaierror(socket.EAI_AGAIN, "try again")

        with monkeypatch.context() as patched:
            patched.setattr(socket, "getaddrinfo", fails)
            assert await watch.poll() is None
        assert watch.hosts == hosts
        assert "its known addresses: 10.0.0.7, 127." in watch.take_messages()[0]
        assert await watch.poll() is None
        assert "resolves again" in watch.take_messages()[0]

    asyncio.run(scenario())


def test_localhost_entry_includes_own_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        hosts = await Watcher(
            listing(tmp_path, "localhost\n10.0.0.9\n"), own_address="10.0.0.7"
        ).poll()
        assert hosts is not None
        assert "10.0.0.7" in hosts[0].addresses
        assert hosts[1].addresses == ("10.0.0.9",)

    asyncio.run(scenario())


# --- Match ---


def test_node_is_matched_to_listed_host() -> None:
    hosts = [host("n1", 2, "10.0.0.1"), host("big.example.org", 4), host("10.0.0.3")]
    listed = HostIndex(hosts)
    assert listed.find("x", "10.0.0.1", {}) is hosts[0]
    assert listed.find("n1", "10.9.9.9", {}) is hosts[0]
    assert listed.find("x", "10.9.9.9", {"hostname": "big"}) is hosts[1]
    assert listed.find("x", "10.0.0.3", {}) is hosts[2]
    assert listed.find("x", "10.0.0.30", {"hostname": "bigger"}) is None
    assert listed.find("10", "10.9.9.9", {"hostname": "10"}) is None
    assert unresolved(hosts, [hosts[0]]) == ("big.example.org", "10.0.0.3")
    assert unresolved(hosts, [hosts[1], hosts[2], None]) == ()
