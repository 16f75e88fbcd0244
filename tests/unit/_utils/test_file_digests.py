"""Comments and formatting are no change of a file, and everything else is."""

from __future__ import annotations

import pytest

from reknit._utils.file_digests import file_digest, named_files

SAME = [
    ("a.py", b"x = f(1, 'a')\n", b'# Why.\r\nx = f(\r\n    1,\r\n    "a",\r\n)\r\n'),
    ("a.py", "x = 'é'".encode(), "# coding: latin-1\nx = 'é'".encode("latin-1")),
    ("a.json", b'{"a": 1, "b": [2]}', b'\xef\xbb\xbf{\r\n\t"b": [ 2 ],\r\n\t"a": 1\r\n}'),
    ("a.yaml", b"a: 1\nb: [x, y]\n", b"# Why.\n---\nb:\n  - 'x'\n  - y\na: 1  # One.\n"),
    ("a.YML", b"a: !ref <b>\n", b"# Why.\na:   !ref <b>\n"),
    ("a.toml", b"[t]\na = 1\n", b"\xef\xbb\xbf# Why.\r\nt.a=1"),
    ("a.ini", b"[t]\na = 1\n", b"; Why.\n[t]\n\na=1"),
    ("a.txt", b"a\nb\n", b"a\r\nb"),
]
DIFFERENT = [
    ("a.py", b"for x in y:\n    a()\n    b()\n", b"for x in y:\n    a()\nb()\n"),
    ("a.py", b"x = '# a'", b"x = '# b'"),
    ("a.py", b"def (", b"def  ("),
    ("a.json", b'{"a": 1}', b'{"a": 1.0}'),
    ("a.json", b'{"a": 1} // One.', b'{"a": 2} // One.'),
    ("a.yaml", b"a: 1", b"a: '1'"),
    ("a.yaml", b"a: !ref b", b"a: !new b"),
    ("a.yaml", b"a: 1\n---\nb: 1", b"a: 1\n---\nb: 2"),
    ("a.yaml", b"1: a\nb: 1", b"1: a\nb: 2"),
    ("a.ini", b"[DEFAULT]\na = 1\n", b"[DEFAULT]\na = 2\n"),
    ("a.txt", b"# a\n", b"# b\n"),
]


@pytest.mark.parametrize(("name", "first", "second"), SAME)
def test_digest_ignores_formatting(name: str, first: bytes, second: bytes) -> None:
    assert file_digest(name, first) == file_digest(name, second)


@pytest.mark.parametrize(("name", "first", "second"), DIFFERENT)
def test_digest_changes_with_a_value(name: str, first: bytes, second: bytes) -> None:
    assert file_digest(name, first) != file_digest(name, second)


def test_named_files_are_found_in_each_form_of_argument(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "a", "b", "c", "lr=1.yaml":
        (tmp_path / name).touch()
    args = ["a", "--config=b", "@c", "--other=lr=1.yaml", "missing", ".", "x" * 5000, "a"]
    assert named_files(args) == ["a", "b", "c", "lr=1.yaml"]
