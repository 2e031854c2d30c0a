"""The package's version, which is also that of its protocol.

Processes of different versions refuse each other, so the version is raised whenever a message
between processes changes. `docs/contributing/README.md` has the rule.
"""

VERSION = "0.37.0"

UNSTATED = "0.1.0"
"""The version of a peer or a job record that states none. All later ones state theirs."""


def describe_mismatch(other: str, other_version: str, own: str = "this machine") -> str:
    """Return the message that `other`, such as "job j on node1", runs another package version."""
    return f"versions differ: {other} has peer-runtime {other_version}, but {own} has {VERSION}"
