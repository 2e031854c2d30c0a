"""A function that travels takes along its classes whole, with their globals."""

from tests.support.by_value import run_script, send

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
