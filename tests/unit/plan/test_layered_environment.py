"""Packages that a `.pth` file adds from another environment are libraries, too."""

from __future__ import annotations

import importlib
import sys

from runtime.plan.code import modules


def test_a_function_of_a_hidden_generator_is_sent_without_that_generator(tmp_path, monkeypatch):
    packages = tmp_path / "base" / "site-packages"
    packages.mkdir(parents=True)
    source = "import random\nclass Dice(random.Random): pass\nrandint = Dice().randint"
    (packages / "dice.py").write_text(source)
    monkeypatch.syspath_prepend(packages)
    dice = importlib.import_module("dice")
    try:
        # A copy would give every worker the same numbers.
        assert modules.reduce_method(dice.randint) == (modules.get_attribute, ("dice", "randint"))
    finally:
        del sys.modules["dice"]
