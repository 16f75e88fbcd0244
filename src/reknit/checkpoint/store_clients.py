"""The clients of S3 and Google Cloud Storage, and the meaning of their errors.

Errors are recognized by their codes, because the messages differ between servers.
"""

from __future__ import annotations

import enum
import errno
import functools
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from http import HTTPStatus
from typing import Any

from reknit._compat.gcsfs_internals import disable_retries
from reknit._utils.background_writer import resolve

_CONNECT_TIMEOUT = 10
_READ_TIMEOUT = 60
_IMPATIENT_TIMEOUT = 8  # No lease expires in this time.
_CREDENTIAL_CODES = frozenset(
    {
        "ExpiredToken",
        "InvalidAccessKeyId",
        "InvalidToken",
        "InvalidTokenId",
        "SignatureDoesNotMatch",
        "TokenRefreshRequired",
        "400",  # Amazon's reply to a HEAD request with an expired token has no other code.
    }
)
# The exceptions of botocore and google-auth for a failed lookup. Both libraries are optional.
_LOOKUP_ERRORS = frozenset(
    {
        "CredentialRetrievalError",
        "GoogleAuthError",
        "LoginError",
        "NoCredentialsError",
        "PartialCredentialsError",
        "SSOError",
        "TokenRetrievalError",
    }
)


class Failure(enum.Enum):
    """The reason why a request has failed."""

    NO_OBJECT = enum.auto()
    NO_BUCKET = enum.auto()
    CONFLICT = enum.auto()  # A conditional write has found an object.
    UNSUPPORTED = enum.auto()
    CREDENTIALS = enum.auto()  # They are missing, invalid or expired.
    DENIED = enum.auto()
    OUTAGE = enum.auto()  # This includes timeouts and throttling.


def client_for(address: str, *, is_impatient: bool = False) -> Any:
    """Return the fsspec file system for a URL. fsspec caches it until `discard_clients`.

    An impatient client is for small, urgent requests, which a dead connection must not delay.
    """
    import fsspec  # noqa: PLC0415 - slow import that only object stores need

    is_google = address.startswith(("gs://", "gcs://"))
    options: dict[str, Any] = {}
    connect_timeout = _IMPATIENT_TIMEOUT if is_impatient else _CONNECT_TIMEOUT
    read_timeout = _IMPATIENT_TIMEOUT if is_impatient else _READ_TIMEOUT
    if is_google:
        from aiohttp import ClientTimeout  # noqa: PLC0415 - a dependency of gcsfs

        options["requests_timeout"] = ClientTimeout(
            sock_connect=connect_timeout, sock_read=read_timeout
        )
    elif address.startswith(("s3://", "s3a://")):
        # An explicit argument replaces the user's configured value, so merge the two.
        configured = fsspec.config.conf.get("s3", {}).get("config_kwargs")
        options["config_kwargs"] = {
            **(configured if isinstance(configured, dict) else {}),
            "connect_timeout": connect_timeout,
            "read_timeout": read_timeout,
            # botocore modifies this dictionary, so a shared one would change fsspec's cache key.
            "retries": {"max_attempts": 1},
        }
    filesystem, _ = fsspec.url_to_fs(address, use_listings_cache=False, **options)
    # The caller retries. Nested retries would hide an outage for minutes.
    filesystem.retries = 1
    if is_google:
        disable_retries(filesystem)
    return filesystem


def discard_clients(address: str) -> None:
    """Make the next request to this kind of store look up its credentials again.

    A client keeps the keys that it first found, or their absence. Refreshing it in place would
    leak memory, because s3fs retains every earlier session of a file system.
    """
    import fsspec  # noqa: PLC0415

    fsspec.get_filesystem_class(address.partition("://")[0]).clear_instance_cache()


class _InlineExecutor(ThreadPoolExecutor):
    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        resolve(future, functools.partial(work, *args, **kwargs))
        return future


def prepare_for_exit() -> None:
    """Keep the clients working in an exit handler, where no thread pool resolves host names."""
    if asynchronous := sys.modules.get("fsspec.asyn"):
        asynchronous.get_loop().set_default_executor(_InlineExecutor())


def classify(error: Exception, bucket: str) -> Failure:
    """Return the meaning of an exception that s3fs or gcsfs has raised for a path in `bucket`."""
    # s3fs chains botocore's error, which has the response. gcsfs has the status in `code`.
    response = getattr(error.__cause__ or error, "response", None)
    if not isinstance(response, dict):
        response = {}
    code = response.get("Error", {}).get("Code")
    status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", getattr(error, "code", 0))
    types = {base.__name__ for each in (error, error.__cause__) for base in type(each).__mro__}

    if code in _CREDENTIAL_CODES or status == HTTPStatus.UNAUTHORIZED or types & _LOOKUP_ERRORS:
        failure = Failure.CREDENTIALS
    elif isinstance(error, FileExistsError) or status == HTTPStatus.PRECONDITION_FAILED:
        failure = Failure.CONFLICT
    elif isinstance(error, FileNotFoundError):
        # gcsfs reports only the URL. That of a listing or an upload exists if the bucket does.
        lacks_bucket = code == "NoSuchBucket" or str(error).endswith(f"b/{bucket}/o")
        failure = Failure.NO_BUCKET if lacks_bucket else Failure.NO_OBJECT
    elif status == HTTPStatus.FORBIDDEN or str(error).startswith("Forbidden: "):
        failure = Failure.DENIED  # gcsfs replaces the status 403 with that prefix.
    elif isinstance(error, TypeError | NotImplementedError) or (
        getattr(error, "errno", None) == errno.ENOSYS
    ):
        failure = Failure.UNSUPPORTED
    else:
        failure = Failure.OUTAGE
    return failure
