"""Play episodes in verifiers' TextArena environment. This knows nothing of the runtime."""

from contextlib import AsyncExitStack
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

import renderers.client
import verifiers.v1 as vf
from verifiers.v1.clients import ModelContext
from verifiers.v1.configs.client import TrainClientConfig
from verifiers.v1.tasksets.textarena.taskset import TextArenaEnv, TextArenaEnvConfig


class Environment:
    """Runs the agent behind verifiers' proxy, which records the tokens that the server samples."""

    def __init__(self, server_url: str, config: SimpleNamespace) -> None:
        # By default, verifiers uses an endpoint and a sandbox in the cloud. Both are replaced.
        client = TrainClientConfig(base_url=f"{server_url}/v1", api_key_var="VLLM_API_KEY")
        player = {
            "harness": {"id": "chat_agent"},
            "runtime": {"type": "subprocess"},
            "max_turns": config.max_turns,
        }
        sampling = vf.Sampling(max_tokens=config.max_new_tokens, temperature=1.0)
        self.context = ModelContext("model", client, sampling)
        self.env = TextArenaEnv(TextArenaEnvConfig(taskset={"id": "games"}, player=player))
        self.tasks = list(self.env.taskset.take(config.tasks))
        self.services = AsyncExitStack()

    async def start(self) -> None:
        await self.services.enter_async_context(self.env.serving())

    async def stop(self) -> None:
        await self.services.aclose()

    async def play(self, task_index: int) -> dict[str, Any]:
        """Return the reward of an episode, and its sequences of tokens."""
        episode = await self.env.run_episode(self.tasks[task_index], self.context)
        if not episode.ok:
            # verifiers returns errors as data. A ConnectionError blames the server, not the task.
            error = episode.last_error or episode.traces[0].last_error
            is_outage = (error.status_code or 0) >= HTTPStatus.INTERNAL_SERVER_ERROR
            error_class = ConnectionError if is_outage else RuntimeError
            raise error_class(f"{error.type}: {error.message}")

        [trace] = episode.traces
        return {"reward": trace.reward, "sequences": list_sequences(trace)}


def list_sequences(trace: vf.Trace) -> list[dict[str, Any]]:
    """Return a sequence for each branch. A turn that does not extend the last one begins one."""
    sequences = []
    seen_nodes = set()
    for branch in trace.branches:
        is_sampled = []
        for node in branch.nodes:
            # Branches share their first messages, which must be trained only once.
            is_sampled += [False] * len(node.mask) if id(node) in seen_nodes else node.mask
            seen_nodes.add(id(node))
        sequences.append(
            {"tokens": branch.token_ids, "is_sampled": is_sampled, "log_probs": branch.logprobs}
        )
    return sequences


def read_log_probs(choice: dict[str, Any], _tokens: list[int]) -> list[float]:
    return [entry["logprob"] for entry in choice["logprobs"]["content"]]


# renderers 0.1.12 demands a field "token" in each entry, where vLLM 0.32 sends "token_id".
renderers.client._parse_completion_logprobs = read_log_probs
