"""The limit on connections to a server that throttles."""

import threading
from contextlib import ExitStack, contextmanager

from runtime.storage.s3_throttling import ConnectionLimit


@contextmanager
def hold_connection(limit):
    """Run a request on another thread until the block ends. Yield the event of its sending."""
    is_sent, may_end = threading.Event(), threading.Event()

    def request():
        with limit.apply():
            limit.wait_for_connection()
            is_sent.set()
            may_end.wait()

    thread = threading.Thread(target=request)
    thread.start()
    try:
        yield is_sent
    finally:
        may_end.set()
        thread.join()


def be_refused(limit):
    with limit.apply():
        limit.wait_for_connection()
        limit.note_refusal()


def test_after_a_refusal_only_as_many_send_as_the_server_was_serving():
    limit = ConnectionLimit(8, longest_wait_s=60)
    with ExitStack() as last, hold_connection(limit) as first:
        assert first.wait(30)
        with hold_connection(limit) as second:
            assert second.wait(30)
            be_refused(limit)
            third = last.enter_context(hold_connection(limit))
            assert not third.wait(0.05)
            limit.wait_for_connection()  # A heartbeat does not wait.
        assert third.wait(30)


def test_the_limit_grows_back():
    limit = ConnectionLimit(4, longest_wait_s=60)
    be_refused(limit)
    for _ in range(24):
        with limit.apply():
            limit.wait_for_connection()
    with ExitStack() as requests:
        sent = [requests.enter_context(hold_connection(limit)) for _ in range(4)]
        assert all(event.wait(30) for event in sent)
