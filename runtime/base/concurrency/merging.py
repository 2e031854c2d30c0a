"""Run generators side by side on threads, and hand their items to one caller."""

from __future__ import annotations

import threading
import traceback
from collections import deque
from collections.abc import Generator, Iterable
from contextlib import closing, suppress
from queue import SimpleQueue

from runtime.base import limits
from runtime.base.concurrency.threads import start_daemon


def merge_on_threads[T](generators: Iterable[Generator[T, None, None]]) -> Generator[T, None, None]:
    """Run each generator on a thread of its own, and yield their items as they come.

    A generator pauses until the caller is done with its item, so it may use that memory again.
    Those for which no thread can be started run last, on the caller's thread. The first error ends
    the iteration, and no thread outlasts it.
    """
    # A thread posts each item with the semaphore on which it pauses, and finally None or its error.
    inbox: SimpleQueue[tuple[T, threading.Semaphore] | BaseException | None] = SimpleQueue()
    is_over = threading.Event()

    def run(generator: Generator[T, None, None], may_resume: threading.Semaphore) -> None:
        try:
            with closing(generator):
                for item in generator:
                    inbox.put((item, may_resume))
                    del item  # Drop the item, or a later error's traceback would keep it alive.
                    may_resume.acquire()
                    if is_over.is_set():
                        break
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            # Clear the frames' variables. Otherwise the generator's buffers would stay in memory
            # for as long as somebody keeps the error.
            traceback.clear_frames(error.__traceback__)
            inbox.put(error)
        else:
            inbox.put(None)

    unstarted = deque(generators)
    threads: list[threading.Thread] = []
    semaphores = [threading.Semaphore(0) for _ in unstarted]
    try:
        with suppress(limits.ThreadLimitError):
            for may_resume in semaphores:
                threads.append(start_daemon("reader", run, unstarted[0], may_resume))
                unstarted.popleft()
        running_count = len(threads)
        while running_count:
            match inbox.get():
                case (item, may_resume):
                    yield item
                    may_resume.release()
                case BaseException() as error:
                    try:
                        raise error
                    finally:
                        del error  # A cycle through this frame would keep the caller's tensors.
                case None:
                    running_count -= 1
    finally:
        is_over.set()
        for may_resume in semaphores:
            may_resume.release()
        for thread in threads:
            thread.join()
        while not inbox.empty():
            # Empty the inbox. Another thread's error may still be in it, and its traceback refers
            # to the inbox, which makes a reference cycle.
            inbox.get()
    for generator in unstarted:
        yield from generator
