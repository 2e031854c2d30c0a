"""Define the roles of the real job of `bench.busy`. Only training and generation are sleeps."""

from __future__ import annotations

import time
from itertools import islice
from typing import Any

import torch

import runtime
from bench import busy_work as work
from bench import timing

_PROMPTS = 10**7


class Engine:
    def __init__(self) -> None:
        config = runtime.current_worker().job_info.user_config
        case = work.Case(*config["case"])
        self._engine = work.SleepingEngine(case, config["slots"], config["speedup"])
        model = torch.nn.Linear(1, 1)
        self._weights = runtime.WeightReceiver("policy", model, pause_mode=case.pause_mode)

    @runtime.rpc
    async def play(self, prompt: int) -> tuple[int, int]:
        version = await self._weights.update_async()
        await self._engine.play_group(prompt, version)
        return prompt, version


class EvaluationEngine(Engine):
    """An engine that updates only between two evaluations."""

    @runtime.rpc
    async def update(self) -> None:
        self._version = await self._weights.update_async()

    @runtime.rpc
    async def play(self, prompt: int) -> tuple[int, int]:
        await self._engine.play_group(prompt, self._version)
        return prompt, self._version


class Evaluator:
    @runtime.rpc
    def evaluate(self) -> None:
        case = work.Case(*runtime.current_worker().job_info.user_config["case"])
        engines = runtime.RoleGroup("evaluation_engine" if case.evaluation == "apart" else "engine")
        if case.evaluation == "apart":
            engines.call("update").result()
        _play_held_out_prompts(engines)


def _play_held_out_prompts(engines: runtime.RoleGroup) -> None:
    held_out = range(_PROMPTS, _PROMPTS + work.HELD_OUT_PROMPTS)
    [results] = runtime.data.rollouts(held_out, engines, "play", global_batch_size=len(held_out))
    assert len(results) == len(held_out), "a held-out prompt was dropped"


def train(config: dict[str, Any]) -> None:
    case = work.Case(*config["case"])
    speedup = config["speedup"]
    engines = runtime.RoleGroup("engine")
    engines.wait_ready(300)
    # An evaluation on the same engines lengthens healthy calls, so the manual raises their timeout.
    timeout_s = 2 * work.TIMEOUT_S if case.evaluation == "beside" else work.TIMEOUT_S
    batches = runtime.data.rollouts(
        range(_PROMPTS),
        engines.options(timeout=timeout_s / speedup),
        "play",
        global_batch_size=work.BATCH_SIZE,
        max_staleness=case.max_staleness,
        prefetch=case.prefetch,
    )
    weights = runtime.WeightSender("policy", torch.nn.Linear(1, 1))
    weights.publish(0)

    trained = []
    step_ends = []
    evaluations = []
    for step, batch in enumerate(islice(batches, case.steps)):
        for prompt, version in batch:
            assert step - version <= case.max_staleness, f"prompt {prompt} is too old"
            trained.append(prompt)
        time.sleep(work.STEP_S / speedup)
        weights.publish(step + 1)
        step_ends.append(time.monotonic() * speedup)
        # With this offset, three whole evaluations fall into the measured steps of 70.
        is_evaluation_due = step % work.STEPS_PER_EVALUATION == work.STEPS_PER_EVALUATION // 2
        if is_evaluation_due and case.evaluation == "inside":
            _play_held_out_prompts(engines)
        elif is_evaluation_due and case.evaluation:
            evaluations.append(runtime.RoleGroup("evaluator").call_any("evaluate"))
    for evaluation in evaluations:
        evaluation.result()

    state = batches.state_dict()
    finished = set(range(state["position"])) - set(state["owed"])
    healthy = [prompt for prompt in finished if not case.is_bad(prompt)]
    assert sorted(trained) == sorted(healthy), "a healthy prompt was dropped or trained twice"
    timing.write_figures({"busy": work.compute_busy_share(step_ends)})
