"""Making actors, their handles, and the order of calls."""

import copy
import os
import signal
import sys
import threading

import numpy as np
import pytest
import ray
from kit import stays_pending


@ray.remote
class Diary:
    MARK = "of the class"

    def __init__(self, *first, gate=None):
        if gate:
            gate.wait()
        self.lines = list(first)

    def write(self, line):
        self.lines.append(line)
        return len(self.lines)

    def read(self):
        return self.lines

    def block(self, gate, value=None):
        gate.wait()
        return value

    def pid(self):
        return os.getpid()

    def _hidden(self):
        return "reached"

    @staticmethod
    def double(x):
        return 2 * x

    @classmethod
    def mark(cls):
        return cls.MARK


@pytest.fixture(scope="module")
def shared(session):
    return Diary.remote()


def test_each_actor_has_a_process_and_state_of_its_own():
    a = Diary.remote("a")
    b = Diary.remote("b", "c")
    assert ray.get([a.write.remote(1), b.write.remote(2), a.read.remote()]) == [2, 3, ["a", 1]]
    assert len({os.getpid(), *ray.get([a.pid.remote(), b.pid.remote()])}) == 3


def test_remote_returns_before_the_constructor_and_calls_wait_for_it(gate):
    go = gate("go")
    diary = Diary.remote("made", gate=go)
    ready = diary.__ray_ready__.remote()
    lines = diary.read.remote()
    assert stays_pending(ready)
    go.open()
    assert ray.get([ready, lines]) == [True, ["made"]]


def test_calls_run_in_order_though_nobody_keeps_their_results():
    diary = Diary.remote()
    for n in range(500):
        diary.write.remote(n)
    assert ray.get(diary.read.remote()) == list(range(500))


def test_a_call_that_waits_for_its_argument_holds_up_later_ones(shared, gate):
    go = gate("go")
    diary = Diary.remote()
    ray.get(diary.read.remote())
    diary.write.remote(shared.block.remote(go, "first"))
    second = diary.write.remote("second")
    assert stays_pending(second)
    go.open()
    assert ray.get(diary.read.remote()) == ["first", "second"]


def test_remote_never_blocks_and_takes_arguments_as_they_are(gate):
    go = gate("go")
    diary = Diary.remote()
    busy = diary.block.remote(go)
    array = np.zeros(2**20)
    sums = []
    for n in range(40):
        array[0] = n
        sums.append(diary.__ray_call__.remote(lambda self, given: given.sum(), array))
    assert stays_pending(busy, 0)
    go.open()
    assert ray.get(sums) == list(range(40))


def test_private_static_and_class_methods_can_be_called(shared):
    calls = [shared._hidden.remote(), shared.double.remote(4), shared.mark.remote()]
    assert ray.get(calls) == ["reached", 8, "of the class"]


def test_mistakes_are_raised_at_the_call(shared):
    with pytest.raises(TypeError):
        Diary()
    with pytest.raises(TypeError):
        shared.read()
    with pytest.raises(TypeError):
        shared.write.remote()
    with pytest.raises(AttributeError):
        shared.no_such_method.remote()
    with pytest.raises(ValueError):
        Diary.options(no_such_option=1)
    assert hasattr(shared, "write")
    assert not hasattr(shared, "lines")


def test_plain_methods_run_on_the_main_thread(shared):
    def probe(self):
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        return threading.current_thread() is threading.main_thread()

    assert ray.get(shared.__ray_call__.remote(probe))


def test_a_handle_that_is_passed_on_reaches_the_same_actor(shared):
    diary = Diary.remote()

    def use(self, box):
        return ray.get(box["diary"].write.remote("by another")), box["diary"]

    count, back = ray.get(shared.__ray_call__.remote(use, {"diary": diary}))
    assert isinstance(back, ray.actor.ActorHandle)
    assert back == diary != shared
    assert back._actor_id.hex() == diary._actor_id.hex()
    assert (count, ray.get(back.read.remote())) == (1, ["by another"])


def test_a_copy_of_a_handle_is_the_same_key_and_reaches_the_same_actor(shared):
    pid_by_handle = {shared: ray.get(shared.pid.remote())}
    for copied in (copy.copy(shared), copy.deepcopy(shared)):
        assert ray.get(copied.pid.remote()) == pid_by_handle[copied]


def test_a_handle_lists_the_methods_of_its_actor(shared):
    for names in (dir(shared), shared._method_shells):
        assert {"write", "_hidden", "double"} <= set(names)
        assert "lines" not in names


def test_an_actor_gets_an_actor_class_makes_one_and_returns_its_handle(shared):
    def make(self, kind):
        return kind.options(num_cpus=0).remote("grandchild")

    made = ray.get(shared.__ray_call__.remote(make, Diary))
    assert ray.get(made.read.remote()) == ["grandchild"]


def test_an_actor_class_shows_the_users_class():
    assert isinstance(Diary, ray.actor.ActorClass)
    assert type(Diary).__name__ == "ActorClass(Diary)"
    assert Diary.MARK == "of the class"
    assert callable(Diary.write)
    assert "write" in dir(Diary)
    assert all(hasattr(Diary, name) for name in dir(Diary))
    plain = Diary.__ray_actor_class__
    assert plain.__name__ == "Diary"
    assert plain("here").read() == ["here"]


RATE = 1
MODEL = None


@ray.remote
class Learner(dict):
    def __init__(self):
        global MODEL
        MODEL = "loaded"

    def describe(self):
        return super().__len__(), RATE, MODEL

    def has_imported_its_module(self):
        return __name__ in sys.modules


def test_the_methods_of_a_decorated_class_travel_with_it_and_share_their_globals(monkeypatch):
    monkeypatch.setitem(globals(), "RATE", 2)
    learner = Learner.remote()
    assert ray.get(learner.describe.remote()) == (0, 2, "loaded")
    # A module may call its actor while it is imported. In that actor, this would never end.
    assert not ray.get(learner.has_imported_its_module.remote())


def test_an_actor_class_cannot_be_a_base_class():
    with pytest.raises(TypeError, match="inherit"):

        class SecretDiary(Diary):
            pass


def test_a_class_built_at_run_time_has_inherited_and_attached_methods():
    class Base:
        def __init__(self, word):
            self.word = word

        def say(self):
            return self.word

    class Child(Base):
        def __init__(self):
            super().__init__("base")

    for prefix in ("actor", "critic"):
        setattr(Child, f"{prefix}_say", lambda self, prefix=prefix: f"{prefix} {self.say()}")
    child = ray.remote(Child).remote()
    calls = [getattr(child, name).remote() for name in ("say", "actor_say", "critic_say")]
    assert ray.get(calls) == ["base", "actor base", "critic base"]


def test_a_reference_given_to_the_constructor_arrives_as_its_value(shared, gate):
    go = gate("go")
    diary = Diary.remote(shared.block.remote(go, "late"), [ray.put("boxed")])
    go.open()
    late, [boxed] = ray.get(diary.read.remote())
    assert late == "late"
    assert ray.get(boxed) == "boxed"


def test_the_constructor_takes_its_arguments_as_they_were_at_the_call():
    line = ["before"]
    diary = Diary.remote(line)
    line.append("after")
    assert ray.get(diary.read.remote()) == [["before"]]


def test_a_constructor_makes_actors_and_hands_them_its_own_handle():
    @ray.remote
    class Parent:
        def __init__(self):
            self.child = Diary.remote(ray.get_runtime_context().current_actor, ray.put("value"))
            self.seen = ray.get(self.child.read.remote())

        def __call__(self):
            return self.seen

    parent = Parent.remote()
    assert ray.get(parent.__call__.remote()) == [parent, "value"]


def test_another_caller_passes_a_call_that_waits_for_its_argument(shared, gate):
    go = gate("go")
    diary = Diary.remote()
    held = diary.write.remote(Diary.remote().block.remote(go, "held"))
    passing = shared.__ray_call__.remote(lambda _, to: ray.get(to.write.remote("passing")), diary)
    assert ray.get(passing) == 1
    go.open()
    assert ray.get(held) == 2


def test_keywords_of_any_name_reach_the_method(shared):
    keywords = {"method": 1, "name": 2, "timeout": 3, "args": 4, "limit": 5}
    assert ray.get(shared.__ray_call__.remote(lambda _, **given: given, **keywords)) == keywords


def test_a_call_runs_the_method_of_the_class_though_an_attribute_hides_it():
    @ray.remote
    class Stepper:
        def __init__(self):
            self.step = 7

        def step(self):
            return self.step + 1

    assert ray.get(Stepper.remote().step.remote()) == 8


def test_a_wait_with_a_timeout_leaves_a_call_alone_that_queues_behind_it():
    @ray.remote
    class Impatient:
        def ask_itself(self):
            answer = ray.get_runtime_context().current_actor.answer.remote()
            with pytest.raises(ray.exceptions.GetTimeoutError):
                ray.get(answer, timeout=0.5)
            return answer

        def answer(self):
            return 42

    actor = Impatient.remote()
    assert ray.get(ray.get(actor.ask_itself.remote())) == 42


def test_the_class_of_an_actor_can_be_constructed_in_this_process():
    @ray.remote
    class Doubler:
        def double(self, number):
            return 2 * number

    local = Doubler.__ray_metadata__.modified_class()
    assert local.double(4) == 8
