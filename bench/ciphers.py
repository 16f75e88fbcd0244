"""Ways to encrypt a link: `python bench/ciphers.py --json`. MB a second in the ring's pieces, between two processes.

Exit status 1 if one is faster than ours by more than a tenth. kTLS is null where the kernel has none.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import socket
import statistics
import struct
import sys
import tempfile
import time
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from reknit.security import authority
from reknit.security.key_file import NODE_NAME, Credentials, key_path, read_key, tls_context
from reknit.worker.links.encrypted_socket import EncryptedSocket
from reknit.worker.links.frames import LARGE_PIECE

WAYS = ("plain", "ours", "aes_gcm", "ssl", "ktls")
PIECES = 600
TCP_ULP, SOL_TLS, TLS_TX, TLS_RX, TLS_1_3, AES_GCM_256 = 31, 282, 1, 2, 0x0304, 52  # linux/tls.h


def wrapped(sock: socket.socket, way: str, mine: Credentials, *, sends: bool) -> socket.socket:
    if way == "ssl":
        context = tls_context(mine.identity, mine.authority, server=sends)
        return context.wrap_socket(sock, sends, server_hostname=None if sends else NODE_NAME)
    if way in ("ours", "aes_gcm"):
        sock = EncryptedSocket(sock, bytes(16), bytes(16))
    if way == "aes_gcm":  # the same records with the cipher of `cryptography`, whose tag is half as long
        gcm, parts = AESGCM(bytes(16)), vars(sock)
        parts["_out"].encrypt = lambda plain, record: gcm.encrypt_into(bytes(12), plain, None, record[:-16])
        parts["_in"].decrypt = lambda record, plain: gcm.decrypt_into(bytes(12), record[:-16], None, plain)
    return sock


def send(sock: socket.socket, way: str, mine: Credentials) -> None:
    with wrapped(sock, way, mine, sends=True) as out:
        piece = b"x" * LARGE_PIECE
        for _ in range(PIECES):
            out.sendall(piece)


def speed(way: str, mine: Credentials) -> float | None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as near:
        with server.accept()[0] as far:
            try:
                for sock, side in ((far, TLS_TX), (near, TLS_RX)) if way == "ktls" else ():
                    sock.setsockopt(socket.IPPROTO_TCP, TCP_ULP, b"tls")
                    sock.setsockopt(SOL_TLS, side, struct.pack("HH52x", TLS_1_3, AES_GCM_256))
            except OSError:
                return None
            sender = multiprocessing.get_context("fork").Process(target=send, args=(far, way, mine), daemon=True)
            sender.start()
        with wrapped(near, way, mine, sends=False) as source:
            room, got, began = bytearray(LARGE_PIECE), 0, time.perf_counter()
            while count := source.recv_into(room):
                got += count
            seconds = time.perf_counter() - began
    sender.join()
    assert got == PIECES * LARGE_PIECE
    return got / seconds / 1e6


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        authority.create(Path(folder))
        (mine,) = read_key(str(key_path(Path(folder)))).credentials
    rounds = [{way: speed(way, mine) for way in WAYS} for _ in range(5)]
    found = {way: rounds[0][way] and round(statistics.median(one[way] for one in rounds)) for way in WAYS}
    print(json.dumps({"mb_per_s": found}) if args.json else found)
    return int(max(found["aes_gcm"], found["ssl"], found["ktls"] or 0) > 1.1 * found["ours"])


if __name__ == "__main__":
    sys.exit(main())
