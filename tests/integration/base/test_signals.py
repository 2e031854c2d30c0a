"""Signals at random moments of a real program freeze nothing and leave no future pending."""

PROGRAM = """
import itertools, random, signal, sys
import runtime
from runtime import DataQueue, VirtualCluster, WorkerGroup, kv
from runtime.base.concurrency.futures import wait_for_all

SIGNALS = 3_000

class Worker:
    def plain(self):
        return 1

    async def awaited(self):
        return 1

    def count(self):
        yield from itertools.count()

with VirtualCluster([2]) as cluster:
    group = WorkerGroup(cluster, Worker)
    queue = DataQueue("items", is_master=True, size=SIGNALS)
    stream = group.workers[0].stream("count")
    futures = []

    def cancel_a_call():
        future = group.workers[0].call("awaited")
        futures.extend([future, future.then(str)])
        future.cancel()

    def cancel_a_group_call():
        call = group.run_all_workers_single_data_async("plain")
        futures.extend(call)
        call.cancel()

    def take_the_lock():
        with runtime.lock("lock"):
            pass

    def pass_an_item():
        queue.put(1)
        queue.get(100)

    uses = [
        lambda: group.workers[1].call("plain").result(),
        lambda: group.run_all_workers_single_data("plain"),
        lambda: runtime.barrier("barrier"),
        lambda: kv.put("key", 1),
        lambda: next(stream),
        cancel_a_call,
        cancel_a_group_call,
        take_the_lock,
        pass_an_item,
    ]

    def handle(*_):
        # A handler that saves first uses the runtime in the midst of another use.
        if number % 4 == 0:
            kv.put("saved", number)
        raise KeyboardInterrupt

    def press_again(unraisable):
        # Python drops what is raised in a destructor. The user would press the keys again.
        signal.setitimer(signal.ITIMER_REAL, 0.001)

    signal.signal(signal.SIGALRM, handle)
    sys.unraisablehook = press_again
    chance = random.Random(1)
    for number in range(SIGNALS):
        use = chance.choice(uses)
        try:
            signal.setitimer(signal.ITIMER_REAL, 10 ** chance.uniform(-5.5, -3))
            while True:
                use()
        except KeyboardInterrupt:
            pass

    for use in uses:
        use()
    assert len(list(itertools.islice(stream, 100))) == 100
    assert wait_for_all(futures, 60), [future for future in futures if not future.done()]
    assert group.run_all_workers_single_data("plain") == [1, 1]
    assert not any(group._supervisor.caller.open_calls)
    stream.close()
print("survived")
"""


def test_thousands_of_signals_freeze_nothing(write, shell):
    output = shell(f"python {write('t.py', PROGRAM)}")
    assert "survived" in output
    assert "Traceback" not in output
