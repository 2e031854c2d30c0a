"""Describe a host to the launcher, and find out whether the hosts of a job fit together.

Before anything starts, the launcher greets each agent, which answers with a `Hello`. All
mismatches are then reported at once, one line for each host. torch is not imported for this, since
its metadata has the version.
"""

from __future__ import annotations

import os
import shutil
import socket
import stat
import sys
from collections.abc import Mapping

from runtime.agent import probe
from runtime.agent.messages import GreetCommand, Hello
from runtime.base.version import VERSION
from runtime.base.wall_clock import read_wall_clock
from runtime.errors import WireError
from runtime.plan.hosts import HostFailure
from runtime.processes import proctable
from runtime.processes.cgroups import count_cpus
from runtime.processes.channel import Channel, Frame, FrameKind
from runtime.processes.jobdir import choose_job_dir
from runtime.wire import frames

# -- the agent's side -----------------------------------------------------------------------------


async def answer_greeting(channel: Channel, greeting: Frame) -> Frame | None:
    """Do the agent's side of the handshake with the launcher: describe this host, and help to test
    which addresses connect the hosts. Return the first frame after the handshake.
    """
    hello = describe_host(greeting.decode(GreetCommand))
    channel.send_message(FrameKind.EVENT, hello)
    return await probe.serve(channel)


def describe_host(greeting: GreetCommand | None = None) -> Hello:
    """Return this host's `Hello`, which also lists the files and interpreters that `greeting` asks
    for and the host lacks.
    """
    from runtime.plan import hostinfo

    return Hello(
        hostname=socket.gethostname(),
        python=sys.version.split()[0],
        torch=_read_torch_version(),
        runtime=VERSION,
        protocol=frames.VERSION,
        cpu_count=count_cpus(),
        gpu_count=hostinfo.count_gpus(),
        addresses=tuple(hostinfo.list_interfaces()),
        problems=tuple(_find_unmet_requirements(greeting or GreetCommand())),
        ssh_client=os.environ.get("SSH_CONNECTION", "").partition(" ")[0],
        process=proctable.identify_own_process(),
        clock=read_wall_clock(),
        mask=os.environ.get("CUDA_VISIBLE_DEVICES"),
        job_dir=choose_job_dir(os.urandom(4).hex(), os.environ),
    )


def _read_torch_version() -> str | None:
    from importlib import metadata

    try:
        return metadata.version("torch")
    except metadata.PackageNotFoundError:
        return None


def _find_unmet_requirements(greeting: GreetCommand) -> list[str]:
    """Return one text for each thing that the job needs and this host lacks."""
    problems = []
    workdir = greeting.workdir
    if workdir:
        reason = _explain_unusable_path(workdir, must_be_folder=True)
        if reason:
            problems.append(f"{reason}: {workdir}")
        elif not os.access(workdir, os.X_OK):
            problems.append(f"directory cannot be entered: {workdir}")

    for python in greeting.pythons:
        if shutil.which(python) is None:
            problems.append(f"no interpreter {python}")

    for path in greeting.paths:
        reason = _explain_unusable_path(os.path.join(workdir, path))
        if reason:
            problems.append(f"{reason}: {path}")
    return problems


def _explain_unusable_path(path: str, *, must_be_folder: bool = False) -> str:
    """Return why `path` cannot be used, such as "permission denied", or "" if it can."""
    try:
        mode = os.stat(path).st_mode
    except OSError as error:
        return os.strerror(error.errno or 0).lower()
    if must_be_folder and not stat.S_ISDIR(mode):
        return "no directory"
    return ""


# -- the launcher's side --------------------------------------------------------------------------


def read_hello(frame: Frame) -> Hello:
    """Decode the `Hello` in which an agent describes its host. Raise `WireError` if the frame is
    anything else.
    """
    if frame.kind is not FrameKind.EVENT or frame.unpack().get("event") != "hello":
        raise WireError("no greeting", "the agent did not say what it is")
    try:
        return frame.decode(Hello)
    except WireError as error:
        raise WireError("no greeting", str(error)) from None


def estimate_clock_offset(remote_time: float, sent: float, received: float) -> float:
    """Return how many seconds another host's clock is at least ahead of ours (negative: behind).

    That clock showed `remote_time` at some moment between our times `sent` and `received`. The
    result is 0 if the clocks may agree.
    """
    behind = min(0.0, remote_time - sent)
    ahead = max(0.0, remote_time - received)
    return behind + ahead


def find_mismatches(hellos: Mapping[str, Hello], own: Hello) -> list[HostFailure]:
    """Return a failure for each host that cannot take part in the job.

    A host fails if a version differs from the launcher's (`own`), if it lacks something, or if it
    is listed under two names. `hellos` is keyed by the hosts' names.
    """
    # If the launcher's host has no torch, the others must agree among themselves.
    torch_versions = (hello.torch for hello in (own, *hellos.values()) if hello.torch)
    torch = next(torch_versions, None)

    failures = []
    first_names: dict[tuple[object, ...], str] = {}
    for name, hello in hellos.items():
        problems = [*_list_version_mismatches(hello, own, torch), *hello.problems]
        identity = (hello.hostname, *sorted(hello.addresses))
        first_name = first_names.setdefault(identity, name)
        if hello.addresses and first_name != name:
            problems.append(f"it is the same machine as {first_name}: name it once")
        if problems:
            failures.append(HostFailure(name, "; ".join(problems)))
    return failures


def drop_patch_level(version: str) -> str:
    """Return "3.14" for "3.14.8"."""
    return ".".join(version.split(".")[:2])


def _list_version_mismatches(hello: Hello, own: Hello, torch: str | None) -> list[str]:
    """Return one text for each version in `hello` that is not the expected one."""
    versions = (
        ("python", drop_patch_level(hello.python), drop_patch_level(own.python)),
        ("torch", hello.torch or "none", torch or "none"),
        ("runtime", hello.runtime, own.runtime),
        ("protocol version", str(hello.protocol), str(own.protocol)),
    )
    return [
        f"{what} {there} there, but {here} here" for what, there, here in versions if there != here
    ]
