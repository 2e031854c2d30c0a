"""Generate with a transformers model in a named async actor, where verl would use vLLM's server."""

import ray
import torch
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from transformers import AutoModelForCausalLM
from verl.workers.rollout.base import BaseRollout
from verl.workers.rollout.replica import RolloutReplica, TokenOutput


def make_server_name(replica_rank):
    return f"server_{replica_rank}"


@ray.remote
class RolloutServer:
    """The actor that samples responses from the weights that the trainer has last sent."""

    def __init__(self, model_path, response_length):
        self.model = AutoModelForCausalLM.from_pretrained(model_path, dtype=torch.float32)
        self.response_length = response_length
        self.step_of_weights = 0

    async def load_weights(self, weights, step):
        self.model.load_state_dict(weights)
        self.step_of_weights = step

    async def generate(self, request_id, prompt_ids, sampling_params, **unused):
        response_ids = []
        log_probs = []
        for _ in range(self.response_length):
            token_id, log_prob = self._sample_token([*prompt_ids, *response_ids])
            response_ids.append(token_id)
            log_probs.append(log_prob)
        return TokenOutput(
            token_ids=response_ids,
            log_probs=log_probs,
            stop_reason="completed",
            extra_fields={"global_steps": self.step_of_weights},
        )

    @torch.no_grad()
    def _sample_token(self, token_ids):
        logits = self.model(torch.tensor([token_ids])).logits[0, -1]
        log_probs = logits.log_softmax(dim=-1)
        token_id = log_probs.exp().multinomial(1).item()
        return token_id, log_probs[token_id].item()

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
