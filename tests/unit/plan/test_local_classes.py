"""A function that travels takes along the globals of the classes that it defines."""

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


def test_the_body_of_a_local_class_has_its_globals_and_no_others():
    settings = send(run_script(SCRIPT).make_settings)()
    assert vars(settings) == {"rate": 0.5, "limit": 100}
    assert settings.steps == 3
    assert settings.description == "the class's own"
