"""An exit waits for the end of the main thread's outermost delay."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.base.user_program.exit_delay import delay_exit, is_exit_delayed, raise_or_delay


def test_an_exit_waits_for_the_outermost_block():
    done = []

    @delay_exit()
    def save_twice():
        with delay_exit():
            raise_or_delay(SystemExit(143))
            done.append("inner")
        done.append("outer")

    with pytest.raises(SystemExit, match="143"):
        save_twice()
    assert done == ["inner", "outer"]
    with pytest.raises(SystemExit):
        raise_or_delay(SystemExit(143))


def test_another_thread_delays_nothing():
    with ThreadPoolExecutor() as pool:
        assert not pool.submit(delay_exit()(is_exit_delayed)).result()
