"""Long waits warn once, in one wording."""

from runtime.base import waits
from runtime.base.waits import Wait


def test_a_short_wait_is_never_described(caplog):
    with Wait(lambda: 1 / 0) as wait:
        assert wait.is_open
    assert not wait.is_open
    assert caplog.messages == []


def test_equal_waits_warn_once_while_they_last(caplog):
    with Wait() as first, Wait() as second, Wait() as other:
        first.warn("a", "a, which rank 3 has not sent")
        first.warn("a")
        second.warn("a")
        other.warn("b")
    with Wait() as later:
        later.warn("a")
    assert caplog.messages == [
        "still waiting after 10 s: a, which rank 3 has not sent",
        "still waiting after 10 s: b",
        "still waiting after 10 s: a",
    ]


def test_a_filter_decides_about_the_warning_and_learns_of_the_end(caplog):
    ends = []

    def let_only_a_warn(wait, log_warning):
        wait.on_end = lambda: ends.append(wait.subject)
        if wait.subject == "a":
            log_warning()

    waits.add_warning_filter(let_only_a_warn)
    try:
        with Wait() as first, Wait() as second:
            first.warn("a")
            second.warn("b")
        first.end()
    finally:
        waits.remove_warning_filter(let_only_a_warn)
    assert caplog.messages == ["still waiting after 10 s: a"]
    assert ends == ["b", "a"]
