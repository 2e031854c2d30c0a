"""An annotation that cannot be evaluated stops nothing on Python 3.14."""

import dataclasses
import functools
import inspect
import typing
from decimal import Decimal

import pytest

from runtime.as_ray import signatures
from runtime.base.annotations import read_annotations, read_signature
from runtime.errors import MisuseError
from runtime.worker import objects
from tests.support.by_value import run_script, send

# The lock shows if a `ForwardRef` takes all globals along.
SCRIPT = """
    import abc, dataclasses, enum, functools, os, threading, typing
    import runtime

    LOCK = threading.Lock()

    class traced:
        def __init__(self, function):
            functools.update_wrapper(self, function)

    def logged(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function(*args, **kwargs)
        return wrapper

    @logged
    def scale(value: Decimal, *, by: int = 2) -> list[Decimal]:
        return [value * by]

    def odd(first: os.Nothing, second: os.getpid | int, third: Decimal[1:2]): ...

    @functools.singledispatch
    def describe(value: Decimal):
        return "anything"

    @runtime.remote("reward")
    def score(value: Decimal) -> Decimal: ...

    class Base(abc.ABC):
        __annotations__ = {}

    class Reward(Base):
        limit: Decimal
        count: int = 0

        def __init__(self, scale: Decimal | None = None): ...

        @runtime.rpc(score)
        def score(self, value: Decimal):
            return value

        @runtime.rpc
        def run(self, steps: Decimal): ...

        @traced
        def reset(self, to: Decimal): ...

    @dataclasses.dataclass(slots=True)
    class Config:
        price: Decimal
        sizes: list[int] = dataclasses.field(default_factory=list)

    class Point(typing.NamedTuple):
        x: Decimal

    class Row(typing.TypedDict):
        x: Decimal

    class Color(enum.Enum):
        RED: Decimal = 1

    type Table[K = str, *Ts = *tuple[int]] = dict[K, Decimal]
"""


@pytest.fixture(scope="module")
def script():
    return run_script(SCRIPT)


def evaluate_hints(definition):
    return typing.get_type_hints(definition, {"Decimal": Decimal})


def test_the_signatures_of_entries_are_checked(script):
    objects.check_constructor(script.Reward, "reward")
    assert not objects.has_stage(script.Reward, "run")
    assert objects.choose_arguments(script.scale, lambda: "config", "scale") == ["config"]
    with pytest.raises(MisuseError, match="price"):
        objects.check_constructor(script.Config, "config")


def test_a_stub_checks_its_arguments_also_after_it_has_travelled(script):
    for stub in (script.score, send(script.score)):
        with pytest.raises(MisuseError, match=r"its signature is score\(value: Decimal\)"):
            stub.future()


def test_an_actor_has_the_methods_of_its_class_and_no_others(script):
    names = signatures.outline_methods(script.Reward)
    assert "score" in names
    assert not [name for name in names if "annot" in name]


def test_functions_travel_and_stay_as_they_were_in_the_sender(script):
    scale, odd, describe = send((script.scale, script.odd, script.describe))
    assert scale(3) == [6]
    assert describe(3) == "anything"
    assert evaluate_hints(scale) == {"value": Decimal, "by": int, "return": list[Decimal]}
    assert list(inspect.signature(odd).parameters) == ["first", "second", "third"]
    with pytest.raises(NameError, match="Decimal"):
        _ = script.scale.__annotations__


def test_a_wrapper_that_the_receiver_makes_has_the_annotations():
    search = send(send(run_script("def search(query: str) -> int: ...").search))
    wrapper = functools.wraps(search)(lambda *arguments: None)
    assert typing.get_type_hints(wrapper) == {"query": str, "return": int}


def test_a_class_travels_with_its_annotations(script):
    reward = send(send(script.Reward))
    assert reward().score(3) == 3
    assert evaluate_hints(reward) == {"limit": Decimal, "count": int}
    assert list(read_annotations(reward.reset)) == ["to"]


def test_records_of_all_kinds_travel(script):
    config, point, row, color = send((script.Config(1), script.Point(2), script.Row, script.Color))
    assert dataclasses.asdict(config) == {"price": 1, "sizes": []}
    assert evaluate_hints(type(config)) == {"price": Decimal, "sizes": list[int]}
    assert list(read_signature(type(config)).parameters) == ["price", "sizes"]
    assert point.x == 2
    assert evaluate_hints(type(point)) == evaluate_hints(row) == {"x": Decimal}
    assert color.RED.value == 1


def test_type_parameters_keep_their_defaults(script):
    key, rest = send(script.Table).__type_params__
    assert key.__default__ is str
    assert rest.__default__ == script.Table.__type_params__[1].__default__
