"""Gives the launchers that `srun` has started a common key, so that no other user can join them.

Slurm gives its tasks no secret, and their containers often lack the home with the user's default
key. So the first node draws a key, and stores it in private files while other nodes may come. It
uses several folders, since a container may share any one of them with the other nodes.
A node that sees none of these files has `srun` read one on the first node.

A launcher that starts all nodes itself stores a *dismissal* in the key's place. That tells the
launchers which wait for it to leave.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import subprocess
from contextlib import suppress

from runtime.errors import ConfigError
from runtime.launcher import per_node, slurm
from runtime.launcher.command_line.options import LaunchOptions
from runtime.plan.hosts import JOB_KEY_VARIABLE
from runtime.plan.job_key import generate_key, is_whole_key
from runtime.plan.plan import Facts, Host
from runtime.processes.disks import run_on_disk
from runtime.processes.private_files import check_private, read_private_file

_DISMISSAL = "one launcher starts all nodes"
_SRUN_TIMEOUT_S = 120.0


class Dismissed(Exception):
    """This launcher has nothing to do, because the first one starts all nodes."""


async def create(options: LaunchOptions, facts: Facts) -> str:
    """Draw the key, and store it for the other nodes."""
    key = generate_key()
    await _store(_list_all_paths(options, facts), key)
    return key


async def dismiss(options: LaunchOptions, facts: Facts) -> None:
    """Tell the launchers of `options.slurm_step` that they are not needed."""
    await _store(_list_shared_paths(options, facts), _DISMISSAL)


async def check_dismissal(options: LaunchOptions, facts: Facts) -> None:
    """Raise `Dismissed` if the first node has stored a dismissal."""
    for path in _list_shared_paths(options, facts):
        with suppress(OSError, ConfigError):
            if await run_on_disk(_read_if_listed, path) == _DISMISSAL:
                raise Dismissed(
                    "nothing to do here: the first launcher runs outside srun, so it starts the "
                    "job on all nodes, with its own arguments and outside any container of this "
                    "step"
                )


async def remove(options: LaunchOptions, facts: Facts) -> None:
    """Remove the files that `create` or `dismiss` has written."""
    for path in _list_all_paths(options, facts):
        with suppress(OSError):
            await run_on_disk(os.unlink, path)


async def fetch(options: LaunchOptions, facts: Facts) -> str:
    """Return the key that the first node has stored. Raise `ConfigError` if it is out of reach.

    Call this only once the first node listens. NFS remembers for a while that a file was missing.
    """
    paths = _list_shared_paths(options, facts)
    for path in paths:
        with suppress(OSError, ConfigError):
            return _check_key(await run_on_disk(_read_file, path), path)
    with suppress(OSError, subprocess.SubprocessError):
        return await asyncio.to_thread(_read_key_by_srun, options, facts)

    first_node, _ = per_node.get_endpoint(options)
    folders = ", ".join(os.path.dirname(path) for path in paths)
    raise ConfigError(
        f"this node cannot get the job's key from {first_node}: they share none of the folders "
        f"{folders} for writing, and srun did not bring it. Mount one of these on all nodes, "
        f"or put this before srun: export {JOB_KEY_VARIABLE}=$(openssl rand -hex 32)"
    )


async def _store(paths: list[str], text: str) -> None:
    for path in paths:
        with suppress(OSError, ConfigError):
            await run_on_disk(_write_file, path, text)


def _list_all_paths(options: LaunchOptions, facts: Facts) -> list[str]:
    return [*_list_shared_paths(options, facts), _locate_local_file(options, facts)]


def _list_shared_paths(options: LaunchOptions, facts: Facts) -> list[str]:
    """Return the key's files in the folders that all nodes are likely to see."""
    folders = [os.path.expanduser("~"), facts.cwd]
    if options.entry is not None and options.entry.form == "script":
        folders.append(os.path.dirname(os.path.join(facts.cwd, options.entry.target)))
    file_name = _name_file(options, facts)
    return [os.path.join(folder, file_name) for folder in dict.fromkeys(folders)]


def _locate_local_file(options: LaunchOptions, facts: Facts) -> str:
    """Return the key's file for `srun`, which is there even if no other folder can be written."""
    return os.path.join("/tmp", _name_file(options, facts))


def _name_file(options: LaunchOptions, facts: Facts) -> str:
    # Put the restart count into the name. A requeued job keeps its id, and a node may still have
    # the file of an earlier run.
    run_number = facts.env.get("SLURM_RESTART_COUNT", "0")
    return f".runtime-key-{os.getuid()}-{options.slurm_step}-{run_number}"


def _write_file(path: str, text: str) -> None:
    """Write a new private file. Raise `ConfigError` on a file system that ignores modes."""
    with suppress(FileNotFoundError):
        os.unlink(path)  # A launcher that was killed may have left one.
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        check_private(os.fstat(file.fileno()), path)
        file.write(text)


def _read_if_listed(path: str) -> str:
    """Read a file, or return "" without asking for a missing one, which NFS would remember."""
    folder, name = os.path.split(path)
    return _read_file(path) if name in os.listdir(folder) else ""


def _read_file(path: str) -> str:
    """Read a file. Raise `ConfigError` if another user may have written or read it."""
    return os.fsdecode(read_private_file(path))


def _read_key_by_srun(options: LaunchOptions, facts: Facts) -> str:
    """Read the key on the first node. Slurm runs the command only for the allocation's user."""
    # Translate the endpoint into Slurm's name for the first node. The endpoint may be an address or
    # a fully qualified name, which srun may not know.
    endpoint_host, _ = per_node.get_endpoint(options)
    names = [node.name for node in slurm.list_allocation_nodes(facts.env)]
    short_name = endpoint_host.partition(".")[0]
    first_node = next((name for name in names if name in (endpoint_host, short_name)), names[0])

    # Read the file only if it is ours and private, since another user could have created it in
    # /tmp.
    path = shlex.quote(_locate_local_file(options, facts))
    command = f"find {path} -type f -user {os.getuid()} -perm 600 -exec cat {{}} +"
    srun = subprocess.run(
        slurm.build_srun_argv(Host(first_node), command, facts.env, _SRUN_TIMEOUT_S),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=_SRUN_TIMEOUT_S,
    )
    return _check_key(srun.stdout.decode(errors="replace"), path)


def _check_key(text: str, path: str) -> str:
    """Return `text` if it is a whole key, since an empty one would trust anybody."""
    if not is_whole_key(text):
        raise FileNotFoundError(path)
    return text
