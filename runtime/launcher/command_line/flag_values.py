"""Parses the values of the launcher's flags.

Each parser takes the text that the user wrote. It returns the value, or raises `ValueError` with a
message that says what is allowed.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Callable
from functools import partial

from runtime.base import checks
from runtime.job.validation import ENV_NAME, IDENTITY_ENV

MAX_PORT = 65535
PREFIX_FIELDS = "${role} ${rank} ${local_rank} ${host} ${pid} ${time}"
"""The placeholders that a `--log-prefix` may contain."""

BOOL_BY_WORD = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}

_MAX_JOB_ID_LENGTH = 64


def make_int_parser(low: int, high: int | None = None) -> Callable[[str], int]:
    """Return a parser of whole numbers from `low` to `high`, both included."""
    return partial(checks.parse_int, minimum=low, maximum=high)


def make_choice_parser(*choices: str) -> Callable[[str], str]:
    """Return a parser that accepts only the given words, in upper or lower case."""
    return partial(checks.parse_choice, choices=choices)


parse_count = make_int_parser(0)
parse_positive_int = make_int_parser(1)


def parse_text(text: str) -> str:
    """Accept any text that is not blank."""
    if not text.strip() or "\0" in text:
        raise ValueError("must not be empty")
    return text


def parse_path(text: str) -> str:
    """Parse a path and expand a leading `~`, which few shells do after a `=`."""
    if re.match(r"\w+://", text):
        raise ValueError("must be a local or mounted path, and not an address")
    return os.path.expanduser(parse_text(text))


def parse_job_id(text: str) -> str:
    """Return a job id that is safe as the name of a folder. torchrun takes any text as an id."""
    job_id = re.sub(r"^\.|[^A-Za-z0-9._-]", "_", parse_text(text))
    if job_id == text and len(text) <= _MAX_JOB_ID_LENGTH:
        return text
    # Append a checksum of the original text. Unlike a random suffix, it is the same on each node,
    # and it keeps apart texts that differ only in the replaced or cut characters.
    suffix = f"-{zlib.crc32(text.encode(errors='replace')):08x}"
    return job_id[: _MAX_JOB_ID_LENGTH - len(suffix)] + suffix


def parse_nnodes(text: str) -> tuple[int, int]:
    """Parse `N` or `MIN:MAX` into the fewest and the most hosts."""
    allowed = "must be N or MIN:MAX, whole numbers with 1 <= MIN <= MAX"
    fewest_text, colon, most_text = text.partition(":")
    if not colon:
        most_text = fewest_text
    try:
        fewest = parse_positive_int(fewest_text)
        most = parse_positive_int(most_text)
    except ValueError:
        raise ValueError(allowed) from None
    if fewest > most:
        raise ValueError(allowed)
    return fewest, most


def parse_nproc(text: str) -> int | str:
    """Parse the number of workers on a host: a number, `gpu`, `cpu` or `auto`."""
    if text in ("gpu", "cpu", "auto"):
        return text
    try:
        return parse_positive_int(text)
    except ValueError as error:
        raise ValueError(f"{error}, or gpu, cpu or auto") from None


def parse_local_ranks(text: str) -> frozenset[int]:
    """Parse local ranks that are separated by commas."""
    ranks = _split_at_commas(text)
    if not all(rank.isdecimal() for rank in ranks):
        raise ValueError("must be local ranks with commas between, as 0,1")
    return frozenset(map(int, ranks))


def parse_start_method(text: str) -> str:
    """Parse how workers start. Forked workers always come from a fork server."""
    if text == "forkserver":
        return "fork"
    return checks.parse_choice(text, ("fork", "spawn"))


def parse_rdzv_conf(text: str) -> dict[str, str]:
    """Parse `KEY=VALUE` pairs that are separated by commas. `is_host` becomes "1" or "0"."""
    values = {}
    for pair in filter(None, _split_at_commas(text)):
        key, equals, value = pair.partition("=")
        if not key or not equals:
            raise ValueError("must be KEY=VALUE,KEY=VALUE")
        values[key.strip()] = value.strip()

    if "is_host" in values:
        bool_by_word = BOOL_BY_WORD | {"t": True, "y": True, "f": False, "n": False}
        is_host = bool_by_word.get(values["is_host"].lower())
        if is_host is None:
            raise ValueError("is_host must be 1 or 0")
        values["is_host"] = "1" if is_host else "0"
    return values


def parse_endpoint(text: str) -> str:
    """Accept `HOST` or `HOST:PORT`. An IPv6 address stands in brackets."""
    if text.endswith("]") or ":" not in text:
        is_valid = bool(text)
    else:
        host, _, port = text.rpartition(":")
        is_valid = bool(host) and port.isdecimal() and int(port) <= MAX_PORT
    if not is_valid:
        raise ValueError("must be HOST or HOST:PORT")
    return text


def parse_interfaces(text: str) -> tuple[str, ...]:
    """Parse interface names, networks and addresses that are separated by commas."""
    interfaces = _split_at_commas(text)
    for interface in interfaces:
        if not interface:
            raise ValueError("must be interfaces, networks or addresses with commas between")
        if "/" in interface:
            from ipaddress import ip_network

            # This call only validates. Its ValueError says what is wrong with the network.
            ip_network(interface, strict=False)
    return interfaces


def parse_port_range(text: str) -> tuple[int, int]:
    """Parse `LOW:HIGH` into the first and the last port."""
    low, _, high = text.partition(":")
    if not (low.isdecimal() and high.isdecimal() and 1 <= int(low) <= int(high) <= MAX_PORT):
        raise ValueError(f"must be LOW:HIGH with 1 <= LOW <= HIGH <= {MAX_PORT}")
    return int(low), int(high)


def parse_module_names(text: str) -> tuple[str, ...]:
    """Parse module names that are separated by commas."""
    names = _split_at_commas(text)
    if not all(map(is_module_name, names)):
        raise ValueError("must be module names with commas between, or none")
    return names


def is_module_name(text: str) -> bool:
    """Return whether `text` has the form of a dotted module name."""
    return all(part.isidentifier() for part in text.split("."))


def parse_shell_words(text: str) -> tuple[str, ...]:
    """Split `text` into words as a shell would."""
    import shlex

    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        raise ValueError(f"must be words as a shell takes them ({error})") from None


def parse_env_assignment(text: str) -> tuple[str, str | None]:
    """Parse `NAME=VALUE` into the name and the value. A bare `NAME` has the value None."""
    name, equals, value = text.partition("=")
    if not ENV_NAME.fullmatch(name):
        raise ValueError("must be NAME or NAME=VALUE")
    if name in IDENTITY_ENV:
        raise ValueError("the launcher sets that variable itself; it cannot be chosen")
    if not equals:
        return name, None
    return name, value


def parse_log_prefix(text: str) -> str:
    """Accept a template that has no other placeholders than `PREFIX_FIELDS`."""
    from string import Template

    template = Template(text)
    known_fields = set(Template(PREFIX_FIELDS).get_identifiers())
    if not template.is_valid() or not known_fields.issuperset(template.get_identifiers()):
        raise ValueError(f"may name only {PREFIX_FIELDS} ($$ is a dollar sign)")
    return text


def parse_torchrun_log_prefix(text: str) -> str:
    """Translate torchrun's template into ours. As there, unknown placeholders stay as they are."""
    from string import Template

    # Write the "$" of our own placeholders as NUL, which no argument can contain. All other dollar
    # signs can then be escaped, before NUL is turned back into "$".
    marked = Template(parse_text(text)).safe_substitute(
        role_name="\0{role}", hostname="\0{host}", rank="\0{rank}", local_rank="\0{local_rank}"
    )
    return marked.replace("$", "$$").replace("\0", "$")


def _split_at_commas(text: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(","))
