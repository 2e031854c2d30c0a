"""Describe this process's NCCL, and compare it with that of the other members of a side group.

The ranks of a training job share their NCCL and its settings, and NCCL relies on that. The members
of a side group belong to different roles, which may share neither.

Only what is known to rule NCCL out is decided here, before the members connect. Whether any other
difference does harm shows in the messages of `link_checks.py`, and the settings then only serve to
name a likely cause.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from runtime.base.text.phrases import fold_names
from runtime.calls.discovery.directory import get_actor_name
from runtime.job.role_names import generalize_role
from runtime.weights.control.messages import Participant

_OLDEST_NCCL = (2, 27)
"""Before 2.25 an abort may hang, and in 2.26 a non-blocking communicator (pytorch#153960)."""
_PACKAGE = "nvidia-nccl-cu13 (or nvidia-nccl-cu12, for CUDA 12)"


@functools.cache
def read_nccl_settings() -> tuple[tuple[str, str], ...]:
    """Return NCCL's variables with their values, apart from those for its log.

    They are read once, as NCCL reads them once: from the environment, or else from the user's
    configuration file, or else from the host's.
    """
    settings = dict(os.environ)
    users_file = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for path in (users_file, "/etc/nccl.conf"):
        with suppress(OSError):
            for line in Path(path).read_text(errors="replace").splitlines():
                name, equals_sign, value = line.partition("=")
                if equals_sign:
                    settings.setdefault(name, value)
    return tuple(
        (name, value)
        for name, value in sorted(settings.items())
        if name.startswith("NCCL_") and not name.startswith("NCCL_DEBUG")
    )


def explain_gloo(members: Sequence[Participant]) -> str:
    """Return why `members` cannot use NCCL although each has a GPU, or else ""."""
    gpus = {member.gpu for member in members}
    if "" in gpus:
        return ""
    if len(gpus) < len(members):
        return "two of the workers share a GPU, which NCCL does not allow"
    conflict = find_nccl_conflict(members)
    # Receivers are the first members, so their reasons come first.
    for member in members:
        if member.why_no_nccl:
            reason = f"{generalize_role(member.role)} {member.why_no_nccl}"
            return f"{reason}. Besides, {conflict}" if conflict else reason
    return conflict


def find_nccl_conflict(members: Sequence[Participant]) -> str:
    """Return why NCCL must not be tried between `members`, with the remedy, or else ""."""
    oldest = min(members, key=_parse_release)
    newest = max(members, key=_parse_release)
    if not oldest.nccl_release:
        return f"the torch of {oldest.role} comes with no libnccl.so. Install {_PACKAGE} there"
    if _parse_release(oldest) < _OLDEST_NCCL:
        return (
            f"{oldest.role} has NCCL {oldest.nccl_release}, and 2.27 or newer is needed. Install "
            "torch 2.8 or newer there"
        )
    if oldest.nccl_release != newest.nccl_release:
        return (
            f"{oldest.role} has NCCL {oldest.nccl_release} and {newest.role} has NCCL "
            f"{newest.nccl_release}, and only equal releases can connect. Install the same torch "
            f"for both, or else release {newest.nccl_release} of {_PACKAGE} for {oldest.role}"
        )

    # Check here that the members of one host agree on the use of CUDA's cuMem functions, instead of
    # leaving that to a test message. They share GPU memory through handles whose kind depends on
    # this setting. A member passes a handle of the wrong kind to the driver unchecked, which can
    # crash its process.
    uses_cumem_by_host: dict[tuple[str, str], tuple[Participant, bool]] = {}
    for member in members:
        settings = dict(member.nccl_settings)
        if settings.get("NCCL_COMM_ID"):
            return f"NCCL_COMM_ID would give all groups one address. Unset it for {member.role}"
        host = (member.host, settings.get("NCCL_HOSTID", ""))
        # NCCL turns cuMem off for 0, and for any negative value but its default of -2.
        cumem = settings.get("NCCL_CUMEM_ENABLE", "-2")
        uses_cumem = cumem == "-2" or not cumem.startswith(("0", "-"))
        other, other_uses_cumem = uses_cumem_by_host.setdefault(host, (member, uses_cumem))
        if uses_cumem != other_uses_cumem:
            odd, usual = (other, member) if uses_cumem else (member, other)
            value = dict(odd.nccl_settings)["NCCL_CUMEM_ENABLE"]
            return (
                f"{odd.role} has NCCL_CUMEM_ENABLE={value} and {usual.role} on the same host does "
                "not, so NCCL cannot connect them. Set that variable for both"
            )
    return ""


def _parse_release(member: Participant) -> tuple[int, ...]:
    return tuple(int(number) for number in member.nccl_release.split(".") if number)


def advise_on_nccl_failure(members: Sequence[Participant]) -> str:
    """Return the sentences that tell a user what to do when NCCL has failed between `members`."""
    advice = "If NCCL cannot connect, name the hosts' network with --iface. "
    settings_advice = advise_on_settings(members)
    if settings_advice:
        advice = f"{settings_advice}. {advice}"
    return advice + (
        "Launch with -x NCCL_DEBUG=INFO to see more. Raise RUNTIME_WEIGHTS_STALL_TIMEOUT_S if NCCL "
        "is only slow, or set RUNTIME_WEIGHTS_BACKEND=gloo to run without NCCL"
    )


def advise_on_settings(members: Sequence[Participant]) -> str:
    """Return the advice to align the settings of NCCL if `members` differ in them, or else ""."""
    differences = _describe_differences(members)
    if not differences:
        return ""
    return f"Give all roles the same settings of NCCL. These differ: {differences}"


def _describe_differences(members: Sequence[Participant]) -> str:
    """List each setting that not all `members` have, with the workers that have it."""
    workers_by_setting: dict[tuple[str, str], list[str]] = {}
    for member in members:
        for setting in member.nccl_settings:
            workers_by_setting.setdefault(setting, []).append(get_actor_name(member.peer))
    return "; ".join(
        f"{name}={value} only in {fold_names(workers)}"
        for (name, value), workers in sorted(workers_by_setting.items())
        if len(workers) < len(members) and name != "NCCL_HOSTID"
    )
