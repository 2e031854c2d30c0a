"""Answers that are decoded off the peer loop."""

import asyncio
import threading

from runtime.base.concurrency import threads
from runtime.calls.calling.decoding import AnswerDecoder
from runtime.calls.loops.mailbox import Mailbox


def refuse_to_start(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")


async def test_answers_arrive_in_order_while_no_thread_can_start_and_afterwards(monkeypatch):
    monkeypatch.setattr(threads, "_IDLE_THREAD_TIMEOUT_S", 0.01)
    mailbox = Mailbox(asyncio.get_running_loop())
    decoder = AnswerDecoder(mailbox)
    answers = asyncio.Queue()

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse_to_start)
        decoder.submit("callee", lambda: "first", answers.put_nowait)
        decoder.submit("callee", lambda: "second", answers.put_nowait)
        assert await answers.get() == "first"
        assert await answers.get() == "second"

    decoder.submit("callee", threading.current_thread, answers.put_nowait)
    thread = await answers.get()
    assert thread is not threading.current_thread()
    await asyncio.to_thread(thread.join)
    mailbox.close()
