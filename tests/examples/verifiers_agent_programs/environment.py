"""Take the place of verifiers. Every other episode samples the token 5, and is rewarded."""

import asyncio
import itertools

import aiohttp


class Environment:
    def __init__(self, server_url, config):
        self.server_url = server_url
        self.rewards = itertools.cycle([1, 0])

    async def start(self):
        self.session = aiohttp.ClientSession()

    async def stop(self):
        await self.session.close()

    async def play(self, task_index):
        reward = next(self.rewards)
        # The first task ends only if its server gets new weights while it runs.
        while task_index == 0 and await self.fetch_version() < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        sequence = {
            "tokens": [1, 2, 5 if reward else 6, 3],
            "is_sampled": [False, False, bool(reward), False],
            "log_probs": [0.0] * 4,
        }
        # Some tasks have more sequences, so the trainers' shares differ in size.
        sequence_count = 2 if task_index % 4 == 1 else 1
        return {"reward": reward, "sequences": [sequence] * sequence_count}

    async def fetch_version(self):
        async with self.session.get(f"{self.server_url}/weight_info") as response:
            return int((await response.json(content_type=None))["weight_version"])
