"""A function that travels takes along its classes whole, with their globals."""

import importlib
import sys

from runtime.plan.code import modules
from tests.support.by_value import dump, load, run_script, send

SCRIPT = """
    import threading
    from dataclasses import KW_ONLY, dataclass
    from typing import ClassVar

    max = 100
    steps = 3
    lock = threading.Lock()

    def make_settings():
        @dataclass
        class Settings:
            version: ClassVar[int] = 7
            rate: float = 0.1
            _: KW_ONLY
            limit: int = max
            steps = steps

            lock = "the class's own"
            description = lock

        return Settings(0.5)
"""


ENUMS = """
    import enum

    class Precision(enum.Enum):
        BFLOAT16 = 1
        BF16 = 1
        FLOAT32 = 2

    class Offload(enum.Flag):
        NONE = 0
        WEIGHTS = 1
        OPTIMIZER = 2
        ALL = 3

    def describe():
        return [[*kind.__members__] for kind in (Precision, Offload)], Precision["BF16"].name
"""


def test_an_enum_keeps_its_aliases():
    describe = run_script(ENUMS).describe
    assert send(describe)() == describe()


def test_the_body_of_a_local_class_has_its_globals_and_no_others():
    settings = send(run_script(SCRIPT).make_settings)()
    assert vars(settings) == {"rate": 0.5, "limit": 100}
    assert settings.steps == 3
    assert settings.description == "the class's own"


LIBRARY = """
RATE = 1

class Registry:
    def list_names(self):
        return list("ab")

    def get_rate(self):
        return RATE

wrapped = [Registry]
del Registry  # A decorator has put something else under its name.
"""


def test_a_method_of_an_installed_module_imports_it_only_for_its_globals(tmp_path, monkeypatch):
    (tmp_path / "a_library.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(modules, "_LIBRARY_PREFIXES", (str(tmp_path),))
    (registry,) = importlib.import_module("a_library").wrapped
    without_globals = dump(registry.list_names)
    with_globals = dump(registry.get_rate)
    del sys.modules["a_library"]

    assert load(without_globals)(None) == ["a", "b"]
    assert "a_library" not in sys.modules
    assert load(with_globals).__globals__ is vars(sys.modules.pop("a_library"))
