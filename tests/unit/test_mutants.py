"""The simulator's mutants still fit the source. So a rename fails here, not in a long run."""

from importlib import import_module
from inspect import getfile
from pathlib import Path

import pytest

from tests.sim.mutants import mutated


def list_mutants():
    """Return the mutants of every table that is named `MUTANTS` in the simulator's files."""
    mutants = []
    for path in sorted(Path(getfile(mutated)).parent.glob("*.py")):
        if "\nMUTANTS = " in path.read_text():
            table = import_module(f"tests.sim.{path.stem}").MUTANTS
            mutants += [pytest.param(*table[name], id=f"{path.stem}: {name}") for name in table]
    assert mutants
    return mutants


@pytest.mark.parametrize(("function", "old", "new"), list_mutants())
def test_a_mutant_changes_its_function(function, old, new):
    assert mutated(function, old, new) != mutated(function, old, old)
