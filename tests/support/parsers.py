"""Fuzz targets for all parsers of network and disk input, each with valid seed inputs.

A parser may return, raise a `ReknitError`, or raise an exception that its entry lists. If a hash or
MAC protects the input, the target computes a valid one, as a capable attacker would. `python
tests/support/parsers.py CORPUS -max_total_time=3600` (`make fuzz`) runs atheris on all targets. The
first byte of an input selects the parser.
"""

from __future__ import annotations

import atexit
import collections
import contextlib
import datetime
import functools
import io
import json
import shutil
import socket
import struct
import sys
import tempfile
import time
import traceback
import types
import zlib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import msgspec
import numpy as np
import torch
import xxhash

if __name__ == "__main__":
    sys.path.pop(0)  # Modules in this directory would shadow libraries.
    sys.path.append(str(Path(__file__).parents[1]))
    import atheris

with (
    atheris.instrument_imports(include=["reknit"])
    if __name__ == "__main__"
    else contextlib.nullcontext()
):
    from reknit._utils import msgpack_codec as codec
    from reknit._utils.errors import MALFORMED, ReknitError
    from reknit.bus import jetstream
    from reknit.bus.envelope import StoredMessage, decode_event
    from reknit.checkpoint import chunks, export, manifest
    from reknit.checkpoint.description import Description
    from reknit.config import home, resolve
    from reknit.config.hosts import parse_host_list, parse_labels, speed_of, split
    from reknit.config.value_types import parse_goal
    from reknit.events import AREAS
    from reknit.launcher import preemption
    from reknit.network.gossip.packets import Packet, PacketCodec
    from reknit.network.links import listener, mutual_tls, peer_connection, ring_links
    from reknit.security import authority, key_file
    from reknit.services.monitor.dashboard import routes
    from reknit.worker.leases import value_bytes
    from reknit.worker.ring import agreement
    from reknit.worker.ring.gradients import layout
    from reknit.worker.ring.job import ledger
    from reknit.worker.ring.replica.replica import Replica
    from reknit.worker.ring.tracked import Tracked
    from support.samples import SAMPLES

# Each target returns True if the parser accepted the input.
PARSERS: dict[str, Callable[[bytes], bool]] = {}
SEEDS: dict[str, tuple[bytes, ...]] = {}
DIRECTORY = Path(tempfile.mkdtemp(prefix="reknit-fuzz-"))
atexit.register(shutil.rmtree, DIRECTORY, ignore_errors=True)


def add(
    name: str,
    parse: Callable[[bytes], object],
    *seeds: bytes,
    raises: tuple[type[Exception], ...] = (),
) -> None:
    def run(data: bytes) -> bool:
        with contextlib.suppress(ReknitError, *raises):
            parse(data)
            return True
        return False

    PARSERS[name], SEEDS[name] = run, seeds


def file(name: str, data: bytes) -> Path:
    # Unlink first, because overwriting a file makes the file system flush it to disk.
    (DIRECTORY / name).unlink(missing_ok=True)
    (DIRECTORY / name).write_bytes(data)
    return DIRECTORY / name


def text(data: bytes) -> str:
    return data.decode(errors="replace")


def cloud_notices(path: str, data: bytes) -> object:
    """Return the first notice in the response of a metadata service, without sending a request."""
    watcher = preemption.PreemptionWatcher("", "", lambda *_, **__: None, grace=30)
    with mock.patch.object(preemption, "_request", return_value=text(data)):
        return watcher._poll_url(f"http://127.0.0.1{path}")[0]


def peer(data: bytes) -> SimpleNamespace:
    """Return a fake socket that repeatedly delivers `data` as a length-prefixed message."""
    stream = io.BytesIO(3 * (struct.pack("<I", len(data)) + data))
    ignored = ("sendall", "settimeout", "setsockopt", "getsockopt", "close")
    return SimpleNamespace(recv_into=stream.readinto, **dict.fromkeys(ignored, lambda *_: b""))


def example(kind: object) -> object:
    """Return an example value of a type in its wire format, with all fields set."""
    about = kind if isinstance(kind, msgspec.inspect.Type) else msgspec.inspect.type_info(kind)
    if hasattr(about, "fields"):
        values = {about.tag_field: about.tag} if getattr(about, "tag", None) is not None else {}
        values |= {field.encode_name: example(field.type) for field in about.fields}
        as_list = getattr(about, "array_like", isinstance(about, msgspec.inspect.NamedTupleType))
        return list(values.values()) if as_list else values
    if isinstance(about, msgspec.inspect.EnumType):
        return next(iter(about.cls)).value
    ways = {
        "types": lambda types: example(types[0]),
        "item_type": lambda item: [example(item)],
        "item_types": lambda items: [example(item) for item in items],
        "value_type": lambda value: {example(about.key_type): example(value)},
        "values": lambda values: values[0],
    }
    plain = {"StrType": "a", "BytesType": b"a", "BoolType": True}.get(type(about).__name__, 1)
    return next(
        (make(getattr(about, name)) for name, make in ways.items() if hasattr(about, name)), plain
    )


# Input from the broker

EVENTS = [codec.encode(sample) for sample in SAMPLES]


def event(data: bytes) -> None:
    area = next((area for area in AREAS if f"{area}.".encode() in data[:24]), "heartbeat")
    decode_event(StoredMessage(f"reknit.j.{area}.changed", 1, {}, data))


def headers(data: bytes) -> None:
    jetstream.live(
        SimpleNamespace(subject="live.a", headers=jetstream.header_lines(data), data=b"")
    )


add("event", event, *EVENTS, zlib.compress(EVENTS[0]))
add(
    "headers",
    headers,
    (
        b"\r\nNats-Subject: a\r\nNats-Sequence: 2\r\nNats-Last-Sequence: 1"
        b"\r\nNats-Time-Stamp: 2026-01-01T00:00:00Z"
    ),
)
VALUES = [
    torch.ones(2),
    torch.ones(0),
    np.ones(2),
    np.float32(1),
    {1: {2}},
    bytearray(b"a"),
    1 << 70,
    1j,
    Path("a"),
]
VALUES += [
    collections.OrderedDict(a=1),
    collections.deque([1]),
    datetime.date.min,
    socket.AF_INET,
    torch.Size([1]),
]
add("value", value_bytes.from_bytes, *(value_bytes.to_bytes(value, "") for value in VALUES))

# Input from peers

authority.create(DIRECTORY)
KEY = key_file.key_path(DIRECTORY)
TLS = mutual_tls.MutualTls(str(KEY), "j")
((AUTHORITY, OWN_CREDENTIALS),) = TLS.credentials().items()
OFFER = mutual_tls._Session(OWN_CREDENTIALS, server=False).step(b"")
IDENTITY = listener.Identity("j", "b", "s")
HELLO = peer_connection.Hello("j", "ring", 1, "a", 1, "b")


def records(data: bytes) -> None:
    theirs, ours = socket.socketpair()
    with theirs:
        theirs.sendall(data[:60_000])
    client, server = (mutual_tls._Session(OWN_CREDENTIALS, server=side) for side in (False, True))
    server.step(client.step(server.step(client.step(b""))))
    with mutual_tls.TlsSocket(ours, server) as sock:
        assert not sock.recv(9), "a record was forged without the key"


def gossip(data: bytes) -> None:
    seal = PacketCodec("s")
    first, older = (
        b"RKG2" + bytes(16) + counter + data for counter in (b"\xff" * 8, xxhash.xxh64_digest(data))
    )
    seal.decode(first + seal._tags(first)[0])
    for datagram in (older + seal._tags(older)[0], b"RKGR" + data):
        with contextlib.suppress(ReknitError):
            seal.decode(datagram)


add("tls offer", lambda data: TLS.accept(peer(data)), codec.pack({"offers": {AUTHORITY: OFFER}}))
add(
    "tls answer",
    lambda data: TLS.connect(peer(data)),
    codec.pack(
        {
            "authority": AUTHORITY,
            "tls": mutual_tls._Session(OWN_CREDENTIALS, server=True).step(OFFER),
        }
    ),
)
add(
    "hello",
    lambda data: listener.verify(peer(data), IDENTITY, 0),
    codec.pack({"hello": HELLO, "nonce": b"n", "proof": b"p"}),
)
add(
    "hello answer",
    lambda data: listener.authenticate(peer(data), IDENTITY, HELLO, 1),
    codec.pack({"nonce": b"n", "proof": b"p"}),
    codec.pack({"refused": "no"}),
)
add("records", records, b"\x17\x03\x03\x00\x21" + bytes(33), raises=(OSError,))
add(
    "frame",
    lambda data: ring_links.RingLinks.receive_into(
        SimpleNamespace(read=io.BytesIO(data).readinto, _received=iter([0])), bytearray()
    ),
    ring_links.HEADER.pack(1, zlib.crc32(ring_links.MAGIC, 1), xxhash.xxh3_64_intdigest(b"a"))
    + b"a",
)
add("side message", lambda data: peer_connection.receive(peer(data)), codec.pack({"at_least": 1}))
add(
    "contents",
    lambda data: layout.unpack_schema(zlib.compress(data)),
    codec.pack([["w", "float32", [2], "gradient"]]),
)
for name, kind in {"proposal": agreement.Proposal, "report": agreement.Report}.items():
    add(name, functools.partial(ring_links._decode, kind=kind), codec.pack(example(kind)))
add(
    "ledger",
    lambda data: ledger.Ledger.merge(SimpleNamespace(rewind=lambda _: None), data),
    codec.pack(example(tuple[int, list[ledger._Record]])),
)
add("gossip", gossip, codec.pack(example(Packet)))
add("page", routes.read_action, json.dumps(example(routes.ActionRequest)).encode())
for url, response in {
    "/latest/meta-data/spot/instance-action": b'{"action": "stop", "time": "2026-01-01T00:00:00Z"}',
    "/metadata/scheduledevents": (
        b'{"Events": [{"EventType": "Preempt", "NotBefore": "19 Sep 2016 18:29:47 GMT"}]}'
    ),
}.items():
    add(url, functools.partial(cloud_notices, url), response, raises=(IndexError,))

# Input from disk


def new_replica() -> Replica:
    return Replica(Tracked(model=torch.nn.BatchNorm1d(2)), None, None, print)


DESCRIPTION = codec.encode(new_replica().capture().description)
CHUNK = DIRECTORY / "step-00000001-c" / manifest.chunk_file(0, "w")
CHUNK.parent.mkdir()


def index_of(description: bytes) -> bytes:
    """Describe a part whose only bytes are its description, which the tensors overlap."""
    size = len(description)
    part = {
        "slices": [[0, 0, size, 0]],
        "size": size,
        "description_size": size,
        "description_digest": xxhash.xxh3_64_intdigest(description),
    }
    return msgspec.msgpack.encode([part])


@functools.lru_cache(1)
def write_chunk(data: bytes) -> manifest.StoredFile:
    digest = chunks.write_chunk(CHUNK, memoryview(data), [], lambda _size: None, direct=False)
    return manifest.StoredFile(0, chunks.file_size(len(data)), digest, "w")


def checkpoint(index: bytes, description: bytes = DESCRIPTION) -> export.LoadedCheckpoint:
    stored = manifest.StoredFile(
        manifest.INDEX_NUMBER, len(index), xxhash.xxh3_128_hexdigest(index), "w"
    )
    file(f"step-00000001-c/{stored.file}", index)
    about = manifest.Manifest("c", 1, "j", "r", 1, stored, (write_chunk(description),))
    return export.read(
        file("step-00000001-c/manifest.json", manifest.encode_manifest(about)).parent, export.ALL
    )


INDEX = index_of(DESCRIPTION)
RESTORED = checkpoint(INDEX)


def state(data: bytes) -> None:
    description = codec.decode(data, Description)
    saved = types.SimpleNamespace(
        description=description, resized=False, read_into=lambda *_: None, read_all=list
    )
    new_replica().load(saved)


def hashed_manifest(data: bytes) -> None:
    manifest.decode_manifest(
        b'{"hash":"%s","manifest":%s}' % (xxhash.xxh3_128_hexdigest(data).encode(), data)
    )


def key(data: bytes) -> None:
    path = str(file("key.json", data))
    key_file._last_read.pop(path, None)
    key_file.read_key(path).check("j")
    key_file.broker_context(path)


add("manifest", hashed_manifest, msgspec.json.encode(RESTORED.manifest))
add("index", checkpoint, INDEX)
add("description", lambda data: checkpoint(index_of(data), data), DESCRIPTION)
# A script's own load_state_dict may raise these errors too.
add("state", state, DESCRIPTION, raises=MALFORMED)
add("key", key, KEY.read_bytes())
add(
    "endpoint",
    lambda data: home.ControlDirectory(file("endpoint.json", data).parent).endpoint(),
    b'{"url": "nats://a:1", "replicas": 1}',
)
add(
    "run file",
    lambda data: home.JobDirectory(file("run.json", data).parent).running,
    json.dumps(example(home.RunFile)).encode(),
)
add(
    "settings",
    lambda data: resolve.resolve({}, {}, file("reknit.toml", data).parent),
    b'nnodes = "1:2"\nslots = 8\ngrace = 1.5\nlabels = {a = "b"}',
)
add("hosts", lambda data: parse_host_list(text(data)), b"a:2\nb # c\n[::1]:1")
add("labels", lambda data: speed_of(parse_labels(text(data))), b"rack=a,speed=1.5")
add("address", lambda data: split(text(data)), b"[::1]:80", raises=(ValueError,))
add(
    "goal",
    lambda data: parse_goal(text(data)),
    b"act,efficiency=0.8,max=16",
    raises=(ValueError,),
)


def fuzz(data: bytes) -> None:
    """Run one input.

    Save the first failure of each source location to a file, and continue fuzzing.
    """
    name, started = list(PARSERS)[sum(data[:1]) % len(PARSERS)], time.process_time()
    try:
        PARSERS[name](data[1:])
        assert time.process_time() - started < 2, "one input took more than 2 s of CPU time"
    except Exception as error:  # noqa: BLE001
        at = traceback.extract_tb(error.__traceback__)[-1]
        found = Path(f"{corpus}-found-{Path(at.filename).stem}-{at.lineno}-{type(error).__name__}")
        if not found.exists():
            found.write_text(f"{(name, data[1:])!r}\n{traceback.format_exc()}", errors="replace")


if __name__ == "__main__":
    corpus = Path(sys.argv[1])
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seeds in enumerate(SEEDS.values()):
        for i, seed in enumerate(seeds):
            (corpus / f"seed-{number}-{i}").write_bytes(bytes([number]) + seed)
    limits = [
        "-max_len=8192",
        "-rss_limit_mb=1500",
        "-print_final_stats=1",
        f"-artifact_prefix={corpus}-",
    ]
    atheris.Setup([*sys.argv, *limits], fuzz)
    atheris.Fuzz()
