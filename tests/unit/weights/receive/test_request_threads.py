"""Which work of a thread pool an in-flight update waits for."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from runtime.weights.receive.request_threads import RequestWork


class AsyncRequest:
    thread = 0


def test_work_that_outlives_its_possible_owners_is_not_awaited():
    first_request = AsyncRequest()
    running = {first_request}
    work = RequestWork(SimpleNamespace(list_running=running.copy), running.copy)
    has_begun = threading.Event()
    may_end = threading.Event()

    def serve_in_background():
        has_begun.set()
        may_end.wait(30)

    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.get_ident).result()
        pool.submit(serve_in_background)
        has_begun.wait()
        assert thread in work.find()
        running.add(AsyncRequest())
        assert thread in work.find()
        running.remove(first_request)
        assert thread not in work.find()
        may_end.set()
