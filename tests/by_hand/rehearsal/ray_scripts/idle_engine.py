"""Leave an engine with vLLM's Ray executor idle while a trainer works, then block its worker."""

import sys
import time

import ray
from vllm import LLM

SECONDS = 45


@ray.remote
class Trainer:
    def step(self):
        time.sleep(0.5)


def block(_worker):
    time.sleep(SECONDS)


if __name__ == "__main__":
    llm = LLM(sys.argv[1], distributed_executor_backend="ray")
    trainer = Trainer.remote()
    llm.generate("Hello")
    ray.get(trainer.step.remote())
    print("the engine is idle", flush=True)
    for _ in range(2 * SECONDS):
        ray.get(trainer.step.remote())
    llm.generate("Hello")
    print("the engine is blocked", flush=True)
    llm.collective_rpc(block)
