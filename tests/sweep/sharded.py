"""Save models with FSDP2, and restore them on another number of ranks.

    peer-runtime launch -n 2 -m tests.sweep.sharded save FOLDER transformers:mixtral
    peer-runtime launch -n 3 -m tests.sweep.sharded restore FOLDER transformers:mixtral

The restored state must equal what torch has gathered from the ranks that saved.
"""

import argparse
import json
import sys
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import runtime
from tests.sweep import groups
from tests.sweep.checks import collect_state_dicts
from tests.sweep.subjects.subject import State, Subject
from tests.sweep.trained import OTHER_SEED, SAVED_STEP, TRAINED_SEED
from tests.sweep.verdicts import FAULTS, ask_oracle, flatten, judge, read_verdict, require_same


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.sweep.sharded", usage=__doc__)
    parser.add_argument("action", choices=("save", "restore"))
    parser.add_argument("folder", type=Path)
    parser.add_argument("names", nargs="+", help="groups or subjects of models of transformers")
    options = parser.parse_args()
    warnings.simplefilter("ignore")  # The libraries have many remarks.
    dist.init_process_group("gloo")
    runtime.init()

    check = save if options.action == "save" else check_restore
    has_fault = False
    for name in groups.expand_names(options.names):
        result = judge(partial(check, name, options.folder / name))
        has_fault |= read_verdict(result) in FAULTS
        print(json.dumps({"subject": name, "results": {options.action: result}}), flush=True)
    dist.destroy_process_group()
    return 1 if has_fault else 0


def save(name: str, folder: Path) -> None:
    with ask_oracle():
        subject = groups.make_subject(name)
        state = build_sharded_state(subject, TRAINED_SEED)
        subject.train(state, range(SAVED_STEP))
        gathered = gather(state)

    checkpoints = runtime.CheckpointManager(folder / "steps")
    checkpoints.save(state, SAVED_STEP)
    checkpoints.wait_sync()
    if dist.get_rank() == 0:
        torch.save(gathered, folder / "gathered.pt")


def check_restore(name: str, folder: Path) -> None:
    with ask_oracle():
        expected = torch.load(folder / "gathered.pt")
        state = build_sharded_state(groups.make_subject(name), OTHER_SEED)

    runtime.CheckpointManager(folder / "steps").restore(state)
    require_same(gather(state), expected)


def build_sharded_state(subject: Subject, seed: int) -> State:
    model = subject.build(seed)
    layers = [each for each in model.modules() if type(each).__name__.endswith("DecoderLayer")]
    # FSDP2 refuses scalars.
    scalars = {parameter for parameter in model.parameters() if parameter.ndim == 0}
    for module in [*reversed(layers), model]:
        fully_shard(module, ignored_params=scalars)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}


def gather(state: State) -> dict[str, Any]:
    """Return the leaves of a state, with whole tensors."""
    leaves = flatten(collect_state_dicts(state))
    sharded = {path: leaf for path, leaf in leaves.items() if isinstance(leaf, DTensor)}
    return leaves | {path: tensor.full_tensor() for path, tensor in sharded.items()}


if __name__ == "__main__":
    sys.exit(main())
