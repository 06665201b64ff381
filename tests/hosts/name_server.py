"""A DNS server that answers every name with the pods' addresses, late if told to.

Its arguments are its address, and a JSON file that maps each pod's address to the
seconds by which that pod's answers are delayed. The format is that of RFC 1035, 4.1.
"""

from __future__ import annotations

import json
import socket
import struct
import sys
import threading
from collections.abc import Iterable
from pathlib import Path

HEADER_BYTES = 12
TYPE_A_CLASS_IN = b"\0\1\0\1"
RESPONSE_FLAGS = 0x8180
POINTER_TO_QUESTION = b"\xc0\x0c"


def build_response(query: bytes, addresses: Iterable[str]) -> bytes:
    question = query[HEADER_BYTES : query.index(0, HEADER_BYTES) + 5]
    prefix = POINTER_TO_QUESTION + TYPE_A_CLASS_IN + struct.pack("!IH", 1, 4)
    wanted = addresses if question.endswith(TYPE_A_CLASS_IN) else ()
    records = [prefix + socket.inet_aton(address) for address in wanted]
    header = query[:2] + struct.pack("!5H", RESPONSE_FLAGS, 1, len(records), 0, 0)
    return b"".join((header, question, *records))


def serve(address: str, zone: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((address, 53))
        print("listening", flush=True)
        while True:
            query, client = server.recvfrom(512)
            delays = json.loads(Path(zone).read_text())
            response = build_response(query, delays), client
            threading.Timer(delays.get(client[0], 0), server.sendto, response).start()


if __name__ == "__main__":
    serve(*sys.argv[1:])
