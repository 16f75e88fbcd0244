"""The real s3fs and gcsfs against scripted servers, whose messages say nothing about the cause."""

from __future__ import annotations

import gc
import json
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path

import fsspec
import pytest
from werkzeug import Request, Response
from werkzeug.serving import make_server

from reknit._utils.errors import StoreUnreachable
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.storage import ObjectPath
from reknit.launcher.storage_checks import probe_lasting_fault

pytestmark = pytest.mark.slow


class Server:
    """A server on loopback that records each request and answers it with `respond`."""

    def __init__(self) -> None:
        self.respond: Callable[[Request], Response] = lambda _: Response()
        self.seen: list[str] = []
        self.http = make_server("127.0.0.1", 0, Request.application(self._handle), threaded=True)
        self.url = f"http://127.0.0.1:{self.http.server_port}"

    def _handle(self, request: Request) -> Response:
        request.get_data()
        self.seen.append(request.path)
        return self.respond(request)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    server = Server()
    threading.Thread(target=server.http.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.http.shutdown()


@pytest.fixture
def keys(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Make the server both S3 and the source of roles, and return the file of the credentials."""
    s3fs = pytest.importorskip("s3fs")
    for name, value in {
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": server.url,
        "AWS_ENDPOINT_URL": server.url,
        "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "keys"),
        "BOTO_CONFIG": os.devnull,
    }.items():
        monkeypatch.setenv(name, value)
    write_key(tmp_path / "keys", "OLD")
    s3fs.S3FileSystem.clear_instance_cache()
    yield tmp_path / "keys"
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture
def google(server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    # These settings disable each part of gcsfs that would contact Google or a metadata service.
    monkeypatch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")
    monkeypatch.setenv("GCSFS_NO_TELEMETRY", "1")
    monkeypatch.setenv("NO_GCE_CHECK", "true")
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", server.url)
    monkeypatch.setitem(fsspec.config.conf, "gcs", {"token": "anon", "project": "test"})
    gcsfs = pytest.importorskip("gcsfs", reason="needs gcsfs: run `make test-stores`")
    assert gcsfs.GCSFileSystem is gcsfs.core.GCSFileSystem, "the extended client uses gRPC"
    yield server
    gcsfs.GCSFileSystem.clear_instance_cache()


def write_key(file: Path, key: str) -> None:
    file.write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=x\n")


def s3_error(status: int, code: str) -> Response:
    return Response(f"<Error><Code>{code}</Code><Message>no</Message></Error>", status)


def google_error(status: int) -> Response:
    return Response(json.dumps({"error": {"code": status, "message": "no"}}), status)


@pytest.mark.usefixtures("keys")
class TestS3:
    @pytest.mark.parametrize("error", [(400, "ExpiredToken"), (403, "InvalidAccessKeyId")])
    @pytest.mark.parametrize("call", [ObjectPath.stat, ObjectPath.unlink])
    def test_renewed_keys_replace_the_client_of_all_paths(self, server, keys, error, call):
        root = ObjectPath.at("s3://bucket/runs", timeout=0.0)
        call(root / "a")
        old_client = weakref.ref(root.filesystem)
        server.respond = lambda request: (
            s3_error(*error) if "=OLD/" in request.headers["Authorization"] else Response()
        )
        write_key(keys, "NEW")
        call(root / "a")
        server.seen.clear()
        call(root / "b")
        assert server.seen == ["/bucket/runs/b"]
        gc.collect()
        assert old_client() is None

    def test_failed_role_lookup_is_retried(self, server, keys):
        keys.unlink()
        roles = "/latest/meta-data/iam/security-credentials/"
        role = {"AccessKeyId": "a", "SecretAccessKey": "b", "Token": "c"}

        def respond(request):
            if request.path == roles:
                return Response("role", 429 if server.seen.count(roles) <= 3 else 200)
            return Response(json.dumps(role | {"Expiration": "2999-01-01T00:00:00Z"}))

        server.respond = lambda request: Response() if request.method == "PUT" else respond(request)
        ObjectPath.at("s3://bucket/a").write_bytes(b"x")
        assert server.seen[-1] == "/bucket/a"

    @pytest.mark.parametrize(
        ("status", "code", "hint"),
        [
            (400, "ExpiredToken", "renew the credentials"),
            (403, "AccessDenied", "need permission"),
            (403, "XUnknownDenial", "need permission"),
            (404, "NoSuchBucket", "create the bucket"),
            (400, "RequestTimeout", "store is available"),
        ],
    )
    def test_hint_follows_the_code(self, server, status, code, hint):
        server.respond = lambda _: s3_error(status, code)
        with pytest.raises(StoreUnreachable) as raised:
            ObjectPath.at("s3://bucket/a", timeout=0.0).write_bytes(b"x")
        assert hint in raised.value.hint

    @pytest.mark.parametrize("error", [(409, "ConditionalRequestConflict"), (404, "NoSuchUpload")])
    def test_interrupted_conditional_write_is_repeated(self, server, error):
        replies = [s3_error(*error), s3_error(412, "PreconditionFailed")]
        server.respond = lambda _: replies.pop(0)
        assert ObjectPath.at("s3://bucket/a").refuses_overwrite()


class TestGoogle:
    @pytest.mark.parametrize(
        ("status", "hint", "requests"),
        [
            (401, "renew the credentials", 2),
            (403, "need permission", 2),
            (404, "create the bucket", 1),
            (503, "store is available", 1),
        ],
    )
    def test_hint_follows_the_status(self, google, status, hint, requests):
        google.respond = lambda _: google_error(status)
        with pytest.raises(StoreUnreachable) as raised:
            ObjectPath.at("gs://bucket/a", timeout=0.0).write_bytes(b"x")
        assert hint in raised.value.hint
        assert len(google.seen) == requests

    def test_missing_bucket_differs_from_an_empty_one(self, google):
        root = ObjectPath.at("gs://bucket/runs", timeout=0.0)
        google.respond = lambda request: (
            Response("{}") if request.path.endswith("/bucket/o") else google_error(404)
        )
        assert not list_manifests(root, "job")
        assert not (root / "o").exists()

        google.respond = lambda _: google_error(404)
        for call in root.exists, lambda: list_manifests(root, "job"):
            with pytest.raises(StoreUnreachable, match="the bucket does not exist"):
                call()
        assert "create the bucket" in probe_lasting_fault(str(root), "job").hint

    def test_rejected_client_is_replaced(self, google):
        path = ObjectPath.at("gs://bucket/a", timeout=0.0)
        rejected = path.filesystem
        assert path.filesystem is rejected
        replies = [google_error(401), Response(b"x")]
        google.respond = lambda _: replies.pop(0)
        assert path.read_bytes() == b"x"
        assert path.filesystem is not rejected

    def test_conditional_write_is_refused(self, google):
        google.respond = lambda request: (
            google_error(412) if request.args.get("ifGenerationMatch") == "0" else Response("{}")
        )
        assert ObjectPath.at("gs://bucket/a", timeout=0.0).refuses_overwrite()

    def test_silent_server_times_out(self, google, monkeypatch):
        monkeypatch.setattr("reknit.checkpoint.store_clients._READ_TIMEOUT", 0.05)
        released = threading.Event()
        google.respond = lambda _: Response(str(released.wait(20)))
        with pytest.raises(StoreUnreachable):
            ObjectPath.at("gs://bucket/a", timeout=0.0).read_bytes()
        released.set()
