"""Look at a job as another user of its host can. This runs on a test host, as root.

`python second_account.py UID PROGRAM...` lists the files and TCP ports of that user, apart from the
ports of the named programs. It tries each under an ordinary account, and prints JSON: the files
that this account can read or write, and what answers at each port.
"""

import json
import os
import queue
import socket
import stat
import struct
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

OTHER_USER_ID = 4200
ANSWER_TIMEOUT_S = 8
FOLDERS = ("/tmp", "/var/tmp", "/dev/shm", "/run")

ZMTP_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(52, b"\0")
STORE_PING = struct.pack("<BIB4s", 0, 0x3C85F7CE, 13, b"ping")
HTTP_REQUEST = b"GET /overview.json HTTP/1.0\r\nHost: localhost\r\n\r\n"
# For each protocol, a request and a part of its answer.
PROBES = {
    "curve": (ZMTP_GREETING, b"CURVE"),
    "rendezvous": (b"", b"peer-runtime "),
    "http with a token": (HTTP_REQUEST, b" 403 "),
    "store": (STORE_PING, b"ping"),
}


def list_files(user_id):
    """Return the user's files and sockets. Links and folders show only names."""
    paths = []
    for top in FOLDERS:
        for folder, _, names in os.walk(top):
            for name in names:
                path = os.path.join(folder, name)
                with suppress(FileNotFoundError):
                    status = os.lstat(path)
                    if status.st_uid == user_id and not stat.S_ISLNK(status.st_mode):
                        paths.append(path)
    return paths


def list_ports(user_id, other_programs):
    """Return the program for each address at which the user listens."""
    programs_by_address = {}
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess):
            if process.uids().real != user_id:
                continue
            for connection in process.net_connections("tcp"):
                if connection.status == psutil.CONN_LISTEN:
                    programs_by_address.setdefault(connection.laddr, []).append(process.name())
    # A child may have inherited the socket of one of the other programs.
    return {
        address: programs[0]
        for address, programs in programs_by_address.items()
        if set(programs).isdisjoint(other_programs)
    }


def ask(address, request, wanted):
    """Return whether the answer to a request contains the `wanted` bytes."""
    answer = b""
    with suppress(OSError), socket.create_connection(address, ANSWER_TIMEOUT_S) as connection:
        connection.sendall(request)
        while wanted not in answer and (data := connection.recv(4096)):
            answer += data
    return wanted in answer


def describe_port(address, program):
    """Return where a port listens, and which protocol answers there: "" for an unknown one."""
    ip, port = address
    scope = "loopback" if ip == "127.0.0.1" else "network"
    if ip in ("0.0.0.0", "::"):
        scope = "everywhere"
        ip = "::1" if ip == "::" else "127.0.0.1"
    answers = queue.SimpleQueue()

    def try_protocol(protocol):
        answers.put(protocol if ask((ip, port), *PROBES[protocol]) else "")

    # Try all at once, since a server may stay silent at a request that is not its own.
    for protocol in PROBES:
        threading.Thread(target=try_protocol, args=(protocol,), daemon=True).start()
    protocol = next(filter(None, (answers.get() for _ in PROBES)), "")
    return {"program": program, "scope": scope, "protocol": protocol}


def main(user_id, *other_programs):
    paths = list_files(int(user_id))
    programs = list_ports(int(user_id), other_programs)
    os.setgroups([])
    os.setgid(OTHER_USER_ID)
    os.setuid(OTHER_USER_ID)
    open_files = [path for path in paths if os.access(path, os.R_OK) or os.access(path, os.W_OK)]
    with ThreadPoolExecutor(16) as pool:
        ports = list(pool.map(describe_port, programs.keys(), programs.values()))
    print(json.dumps({"file_count": len(paths), "open_files": open_files, "ports": ports}))


if __name__ == "__main__":
    main(*sys.argv[1:])
