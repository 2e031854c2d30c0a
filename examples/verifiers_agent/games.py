"""The tasks: seeded games of guessing a number. verifiers' own word games download word lists."""

import itertools
from collections.abc import Iterator

import textarena
import verifiers.v1 as vf
from verifiers.v1.tasksets.textarena.taskset import TextArenaData, TextArenaTask

__all__ = ["Games"]  # verifiers looks for the task set here.

GAME = "GuessTheNumber-v0"


class Games(vf.Taskset[TextArenaTask, vf.TasksetConfig]):
    """All games have the same rules. The seed chooses the secret number."""

    INFINITE = True

    def load(self) -> Iterator[TextArenaTask]:
        game = textarena.make(env_id=GAME)
        game.reset(num_players=1)
        _, rules = game.get_observation()
        for seed in itertools.count():
            data = TextArenaData(prompt=str(rules), info={"game": GAME, "seed": seed})
            yield TextArenaTask(data, self.config.task)
