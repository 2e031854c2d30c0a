"""Find the key with which ranks sign their records in a store that rank 0 serves.

Anybody who reaches that store can write to it, and on loopback that is every user of the host.
Ranks on several hosts use the job's key. Ranks on one host need neither a variable nor a home: rank
0 draws a key, and keeps it in a private temporary folder until the others have come.
"""

from __future__ import annotations

import os
from zlib import crc32

from runtime.errors import ConfigError
from runtime.plan.job_key import generate_key, get_given_key, load_default_key
from runtime.processes.jobdir import choose_job_dir, make_job_dir, remove_job_dir
from runtime.processes.private_files import create_private_file, read_private_file
from runtime.worker.torchrun_env import ExternalRank


def find_shared_key(me: ExternalRank) -> str:
    """Return the key for ranks on several hosts. Raise `ConfigError` if this host has none."""
    # In torchrun's own store we sign with an empty key, which protects nothing. Whoever reaches
    # that store can join torchrun's rendezvous anyway.
    if me.store.is_served:
        return ""
    return get_given_key(os.environ) or load_default_key()


def create_local_key(me: ExternalRank) -> str:
    """Draw the key for the ranks of one host, and store it for them. Raise `ConfigError`."""
    key = generate_key()
    path = _locate_local_key(me)
    remove_local_key(me)  # A rank 0 that was killed may have left one.
    make_job_dir(os.path.dirname(path))
    try:
        create_private_file(path, key.encode())
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None
    return key


def read_local_key(me: ExternalRank) -> str:
    """Return the key that rank 0 has stored. Raise `OSError` if there is none."""
    return read_private_file(_locate_local_key(me)).decode()


def remove_local_key(me: ExternalRank) -> None:
    remove_job_dir(os.path.dirname(_locate_local_key(me)))


def _locate_local_key(me: ExternalRank) -> str:
    job_name = f"{me.launcher} {me.run_id} {me.store.ports}"
    folder = choose_job_dir(f"{crc32(job_name.encode()):08x}", os.environ)
    return f"{folder}/store.key"
