"""Generate with a transformers model in a named async actor, where verl would use vLLM's server."""

import gc

import ray
import torch
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from transformers import AutoModelForCausalLM
from verl.workers.rollout.base import BaseRollout
from verl.workers.rollout.replica import RolloutReplica, TokenOutput

# verl asks for a prompt's responses one by one, but a batch costs no more than one of them.
RESPONSES_PER_BATCH = 8

# verl's trainers collect garbage several times in each step, and would look through all imports.
gc.freeze()


def make_server_name(replica_rank):
    return f"server_{replica_rank}"


@ray.remote
class RolloutServer:
    """The actor that samples responses from the weights that the trainer has last sent."""

    def __init__(self, model_path, response_length):
        self.model = AutoModelForCausalLM.from_pretrained(model_path, dtype=torch.float32)
        self.response_length = response_length
        self.step_of_weights = 0
        self.unused_responses = {}

    async def load_weights(self, weights, step):
        self.model.load_state_dict(weights)
        self.step_of_weights = step
        self.unused_responses.clear()

    async def generate(self, request_id, prompt_ids, sampling_params, **unused):
        prompt = tuple(prompt_ids)
        if not self.unused_responses.get(prompt):
            self.unused_responses[prompt] = self._sample_responses(prompt)
        response_ids, log_probs = self.unused_responses[prompt].pop()
        return TokenOutput(
            token_ids=response_ids,
            log_probs=log_probs,
            stop_reason="completed",
            extra_fields={"global_steps": self.step_of_weights},
        )

    @torch.no_grad()
    def _sample_responses(self, prompt):
        """Return a batch of responses, each as its tokens and their log-probabilities."""
        tokens = torch.tensor([prompt] * RESPONSES_PER_BATCH)
        log_probs = []
        for _ in range(self.response_length):
            choices = torch.distributions.Categorical(logits=self.model(tokens).logits[:, -1])
            chosen = choices.sample()
            tokens = torch.column_stack([tokens, chosen])
            log_probs.append(choices.log_prob(chosen))
        responses = tokens[:, len(prompt) :].tolist()
        return list(zip(responses, torch.column_stack(log_probs).tolist(), strict=True))

    async def sleep(self):
        """Do nothing, since there is no GPU memory to free for the trainer."""

    async def wake_up(self):
        """Do nothing, since `sleep` has freed nothing."""


class TransformersReplica(RolloutReplica):
    """What starts a server on the host of its trainers, as verl's replica for vLLM does."""

    async def launch_servers(self):
        def get_node_id(worker):
            return ray.get_runtime_context().get_node_id()

        node_id = await self.workers[0].__ray_call__.remote(get_node_id)
        name = make_server_name(self.replica_rank)
        server = RolloutServer.options(
            name=name,
            max_concurrency=self.max_concurrency,
            scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=False),
        ).remote(self.model_config.path, self.config.response_length)
        await server.__ray_ready__.remote()

        self.servers = [server]
        self._server_handle = server
        self._server_address = name


class ServerAdapter(BaseRollout):
    """What each trainer uses to send its weights to the server."""

    async def update_weights(self, weights, global_steps=None, **unused):
        # All ranks must iterate, because that gathers the shards.
        full_weights = {name: tensor.detach().float().clone() for name, tensor in weights}

        ranks_per_replica = self.config.tensor_model_parallel_size
        replica_rank, rank_in_replica = divmod(torch.distributed.get_rank(), ranks_per_replica)
        if rank_in_replica == 0:
            server = ray.get_actor(make_server_name(replica_rank))
            await server.load_weights.remote(full_weights, global_steps)

    async def resume(self, tags):
        """Do nothing, since `release` has freed nothing."""

    async def release(self):
        """Do nothing, since there is no GPU memory to free."""
