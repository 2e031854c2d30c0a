"""What is said to the C library beside what the user has said."""

from __future__ import annotations

import pytest

from runtime.processes import tunables
from runtime.processes.tunables import make_tunables


@pytest.mark.usefixtures("usual_huge_pages")
@pytest.mark.parametrize(
    ("said", "then"),
    [
        (None, "glibc.malloc.hugetlb=1"),
        ("", "glibc.malloc.hugetlb=1"),
        ("glibc.malloc.arena_max=2", "glibc.malloc.arena_max=2:glibc.malloc.hugetlb=1"),
        ("glibc.malloc.hugetlb=0", "glibc.malloc.hugetlb=0"),
        ("a=1:glibc.malloc.hugetlb=2:b=3", "a=1:glibc.malloc.hugetlb=2:b=3"),
    ],
)
def test_large_pages_are_asked_for_unless_the_user_has_decided(said: str | None, then: str) -> None:
    env = {"A": "b"} if said is None else {"GLIBC_TUNABLES": said}
    assert make_tunables(env) == {"GLIBC_TUNABLES": then}
    assert make_tunables(make_tunables(env)) == {"GLIBC_TUNABLES": then}, (
        "a job within a job says it once"
    )


def test_a_host_whose_huge_pages_are_too_large_gets_only_the_user_s_settings(monkeypatch) -> None:
    monkeypatch.setattr(tunables, "_read_huge_page_bytes", lambda: 512 << 20)
    assert make_tunables({}) == {}
    for said in ("a=1", "glibc.malloc.hugetlb=1"):
        assert make_tunables({"GLIBC_TUNABLES": said}) == {"GLIBC_TUNABLES": said}
