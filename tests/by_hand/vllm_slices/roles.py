"""Define the workers of `check_models.py`: FSDP2 trainers, and vLLM's models without an engine."""

import os
import signal
from contextlib import ExitStack
from unittest import mock

import torch
import torch.distributed as dist
from models import make_model, prepare_vllm, read_bits
from torch.distributed.fsdp import fully_shard

import runtime
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments
from runtime.weights.receive.attempt import UpdateAttempt
from runtime.weights.receive.receiving import IncomingTransfer


class Trainer:
    def __init__(self):
        self.sender = runtime.WeightSender("policy", {})

    @runtime.rpc
    def get_pid(self):
        return os.getpid()

    @runtime.rpc
    def publish(self, architecture, version, folder, dtype=torch.bfloat16, unties=False):
        model = make_model(architecture, version, dtype)
        model.save_pretrained(folder)
        if unties:
            model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.clone())
        self.sender.publish(version, tensors=fully_shard(model))


def load_from_files(folder, options):
    """Return vLLM's config and this rank's model, as an engine has them after its start."""
    import vllm.v1.worker.cpu_worker  # noqa: F401 - it makes torch.accelerator work on a CPU
    from vllm import distributed
    from vllm.config import set_current_vllm_config
    from vllm.engine.arg_utils import EngineArgs
    from vllm.model_executor.model_loader import get_model

    prepare_vllm()
    size = dist.get_world_size()
    config = EngineArgs(
        model=folder,
        tensor_parallel_size=size,
        dtype="bfloat16",
        enforce_eager=True,
        skip_tokenizer_init=True,
        max_model_len=128,
        use_tqdm_on_load=False,
        **options,
    ).create_engine_config()
    with set_current_vllm_config(config):
        if not distributed.model_parallel_is_initialized():
            os.environ["VLLM_DIST_IDENT"] = os.environ["MASTER_PORT"]
            distributed.init_distributed_environment(size, dist.get_rank(), backend="gloo")
            # Without a model, vLLM also makes the group that later models need for their experts.
            with mock.patch.object(config, "model_config", None):
                distributed.initialize_model_parallel(size, 1)
        return config, get_model(vllm_config=config)


class Rank:
    weights = None

    @runtime.rpc
    def get_pid(self):
        return os.getpid()

    @runtime.rpc
    def load(self, folder, reload_mode="auto", **options):
        from runtime.integrations.vllm.reloading import Reloader

        if self.weights is not None:
            self.weights.close()
        os.environ["VLLM_RELOAD_MODE"] = reload_mode
        self.options = options
        self.config, self.model = load_from_files(folder, options)
        loader = Reloader(self.model, self.config.model_config, torch.device("cpu"))
        self.weights = RankWeights(loader, self.config.model_config.hf_config)

    @runtime.rpc
    def update(self, version, by_gloo=False, victim=None):
        """Return the fetched bytes for each that the rank holds. Kill `victim` in mid-update."""
        from vllm.config import set_current_vllm_config

        write_round = IncomingTransfer._write_round

        def write_and_kill(transfer, number):
            write_round(transfer, number)
            if number == 2 and dist.get_rank() == 0:
                os.kill(victim, signal.SIGKILL)

        replica = tuple(f"rollout-{rank}" for rank in range(dist.get_world_size()))
        timeout = 15 if victim else 300
        with set_current_vllm_config(self.config), ExitStack() as patches:
            # A tiny model then takes many rounds.
            patches.enter_context(mock.patch("runtime.weights.planning.plan.BUCKET_BYTES", 2**15))
            if by_gloo:
                patches.enter_context(
                    mock.patch.object(UpdateAttempt, "_may_be_mapped", return_value=False)
                )
            if victim:
                patches.enter_context(
                    mock.patch.object(IncomingTransfer, "_write_round", write_and_kill)
                )
            self.weights.update(
                UpdateArguments("policy", replica, "", version, timeout, sharded=True)
            )
        held_bytes = sum(parameter.nbytes for parameter in self.model.parameters())
        return self.weights._receiver.received_bytes / held_bytes

    @runtime.rpc
    def list_differences(self, folder):
        _, reference = load_from_files(folder, self.options)
        own = read_bits(self.model)
        return [name for name, bits in read_bits(reference).items() if bits != own[name]]

    @runtime.rpc
    def read(self, attribute):
        return getattr(self.weights, attribute)

    @runtime.rpc
    def move_a_parameter_of_rank_0(self):
        if dist.get_rank() == 0:
            self.model.lm_head.weight.data = self.model.lm_head.weight.data.clone()

    @runtime.rpc
    def discard_weights(self):
        """Imitate a deep sleep, which the CPU does not have."""
        self.weights.invalidate("discarded")
        for parameter in self.model.parameters():
            parameter.data.zero_()
