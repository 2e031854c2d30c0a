"""Type aliases and type parameters of Python 3.12 travel by value."""

import dataclasses
import sys
import typing

import pytest

from runtime.plan.code.fingerprints import Fingerprinter
from tests.support.by_value import dump, load, run_script, send


def test_an_alias_arrives_with_the_method_that_it_annotates():
    script = run_script("""
        type Ids = list[int]

        class Counter:
            def count(self, ids: Ids | None):
                return len(ids)
    """)
    counter = send(script.Counter)
    assert counter().count([4, 5]) == 2
    alias, _ = typing.get_args(counter.count.__annotations__["ids"])
    assert alias is not script.Ids
    assert (alias.__name__, alias.__module__, alias.__value__) == ("Ids", "a_script", list[int])


def test_an_alias_comes_back_as_itself_and_keeps_its_fingerprint():
    script = run_script("type Pair[T] = tuple[T, T]")
    assert load(dump(script.Pair)) is script.Pair
    assert Fingerprinter().take(script.Pair, "") == Fingerprinter().take(script.Pair, "")


def test_an_alias_of_a_module_arrives_as_that_of_the_module(tmp_path, monkeypatch):
    (tmp_path / "module_with_alias.py").write_text("type Ids = list[int]")
    monkeypatch.syspath_prepend(tmp_path)
    alias = __import__("module_with_alias").Ids
    try:
        assert send(alias) is alias
    finally:
        del sys.modules["module_with_alias"]


def test_generic_aliases_may_refer_to_each_other():
    script = run_script("""
        type Tree[T: int] = T | Forest[T]
        type Forest[U] = list[Tree[U]]
    """)
    tree = send(script.Tree)
    (parameter,) = tree.__type_params__
    leaf, forest = typing.get_args(tree.__value__)
    assert leaf is parameter
    assert parameter.__bound__ is int
    (subtree,) = typing.get_args(forest.__origin__.__value__)
    assert subtree.__origin__ is tree


def test_what_cannot_be_evaluated_fails_only_when_it_is_read():
    script = run_script("type Amount[T: Unknown] = Decimal | T")
    amount = send(send(script.Amount))
    with pytest.raises(NameError, match="Decimal"):
        _ = amount.__value__
    with pytest.raises(NameError, match="Unknown"):
        _ = amount.__type_params__[0].__bound__


def test_a_function_keeps_its_type_parameters_of_all_kinds():
    script = run_script("""
        def call[T: (int, str), *Ts, **P](value: T, *args: P.args, **kwargs: P.kwargs):
            return T, Ts, P
    """)
    call = send(script.call)
    plain, variadic, spec = call.__type_params__
    assert call(1) == (plain, variadic, spec)
    assert plain is not script.call.__type_params__[0]
    assert (plain.__constraints__, plain.__infer_variance__) == ((int, str), True)
    assert isinstance(variadic, typing.TypeVarTuple)
    assert call.__annotations__ == {"value": plain, "args": spec.args, "kwargs": spec.kwargs}


def test_a_generic_class_may_be_the_bound_of_its_own_parameter():
    script = run_script("""
        import dataclasses

        @dataclasses.dataclass
        class Node[T: Node, **P]:
            parent: T | None = None

        class Leaf[T](Node[T, ...]):
            pass
    """)
    leaf = send(script.Leaf(script.Node()))
    node = type(leaf.parent)
    assert isinstance(leaf, node)
    assert node is not script.Node
    assert node.__type_params__ == node.__parameters__
    assert node.__type_params__[0].__bound__ is node
    assert dataclasses.asdict(leaf) == {"parent": {"parent": None}}
