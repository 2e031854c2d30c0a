"""A handler for self-play, run while both policies get new versions."""

from tests.support.quiet import assert_quiet

PROGRAM = '''
import asyncio

import torch

import runtime

SIDES = ("white", "black")
WAIT_S = 120


class Rollout:
    def __init__(self):
        self.weights = {side: torch.zeros(1) for side in SIDES}
        self.white = runtime.WeightReceiver("white", {"weight": self.weights["white"]})
        self.black = runtime.WeightReceiver("black", {"weight": self.weights["black"]})
        self.begun_games = asyncio.Queue()
        self.may_end = asyncio.Event()

    @runtime.rpc
    async def play(self, game):
        white_version = await self.white.update_async()
        black_version = await self.black.update_async()
        return white_version, black_version, await self.play_turns(game)

    async def play_turns(self, game):
        """Return the weights of the first and of the last turn. A long game waits in between."""
        first_turn = [weight.item() for weight in self.weights.values()]
        if game == "long":
            self.begun_games.put_nowait(game)
            await self.may_end.wait()
        await asyncio.sleep(0)
        return first_turn, [weight.item() for weight in self.weights.values()]

    @runtime.rpc
    async def wait_for_long_game(self):
        await self.begun_games.get()

    @runtime.rpc
    async def end_long_games(self):
        self.may_end.set()
        self.may_end.clear()


def train():
    weights = {side: torch.zeros(1) for side in SIDES}
    senders = {side: runtime.WeightSender(side, {"weight": weights[side]}) for side in SIDES}
    call = runtime.RoleGroup("rollout").options(timeout=WAIT_S).call_any
    for sender in senders.values():
        sender.publish(0)

    for version in range(1, 7):
        games = [call("play", "long") for _ in range(2)]
        for _ in games:
            call("wait_for_long_game").result()
        # Either side may be first to have a new version, and new games come in between.
        for side in SIDES if version % 2 else reversed(SIDES):
            weights[side].fill_(version)
            senders[side].publish(version)
            games += [call("play", "short") for _ in range(3)]
        call("end_long_games").result()

        results = [game.result() for game in games]
        for white_version, black_version, (first_turn, last_turn) in results:
            assert first_turn == last_turn == [white_version, black_version]
        assert list(results[0][:2]) == [version - 1] * 2
        assert list(results[-1][:2]) == [version] * 2
'''
JOB = """
[roles.trainer]
entry = "self_play:train"
restart = { max = 0 }

[roles.rollout]
entry = "self_play:Rollout"
driver = false
"""


def test_games_with_two_policies_end_and_keep_their_weights(launch, write):
    write("self_play.py", PROGRAM)
    write("job.toml", JOB)
    job = launch("--job", "job.toml")
    assert job.wait(170) == 0, job.describe()
    assert_quiet(job.err)
