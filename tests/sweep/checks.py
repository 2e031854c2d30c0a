"""The checks that need only torch. Each raises unless the runtime does what torch does."""

import copy
import io
from typing import Any

import torch
from torch import nn

import runtime
from tests.sweep.subjects.subject import State
from tests.sweep.trained import OTHER_SEED, SAVED_STEP, Trained
from tests.sweep.verdicts import ask_oracle, require_same

TIMEOUT_S = 120


def join_job() -> None:
    """Make this process a worker, which weight sync and calls need."""
    runtime.init()
    runtime.export_rpc_method("echo", lambda value: value)


def check_resume(trained: Trained) -> None:
    """Train on after a restore, and compare with a run that `torch.load` has resumed."""
    subject = trained.subject
    further_steps = range(SAVED_STEP, SAVED_STEP + 2)
    with ask_oracle():
        theirs = subject.build_state(OTHER_SEED)
        loaded = copy_through_file(collect_state_dicts(trained.state))
        for key, state_dict in loaded.items():
            theirs[key].load_state_dict(state_dict)
        subject.train(theirs, further_steps)

    ours = subject.build_state(OTHER_SEED)
    trained.checkpoints.restore(ours)
    subject.train(ours, further_steps)
    require_same(collect_state_dicts(ours), collect_state_dicts(theirs))


def check_export_for_torch_load(trained: Trained) -> None:
    subject = trained.subject
    with ask_oracle():
        theirs = subject.build(OTHER_SEED)
        theirs.load_state_dict(copy_through_file(trained.model.state_dict()))

    file = trained.folder / "model.pt"
    trained.checkpoints.export(file, key="model")
    ours = subject.build(OTHER_SEED)
    unwrap(ours).load_state_dict(torch.load(file))
    require_same(subject.observe(ours), subject.observe(theirs))


def check_weight_sync(trained: Trained) -> None:
    """Update a model that has run before, and compare with `load_state_dict`."""
    subject = trained.subject
    with ask_oracle():
        ours = subject.build(OTHER_SEED)
        theirs = subject.build(OTHER_SEED)
        # A forward pass fills caches, and gives lazy layers their shapes.
        subject.observe(ours)
        subject.observe(theirs)
        # An observer for quantization would share the tensors that it loads.
        theirs.load_state_dict(copy.deepcopy(trained.model.state_dict()))
        expected = subject.observe(theirs)

    name = trained.folder.name
    with (
        runtime.WeightSender(name, trained.model) as sender,
        runtime.WeightReceiver(name, ours) as receiver,
    ):
        sender.publish(1)
        receiver.update(1, timeout=TIMEOUT_S)
    require_same(subject.observe(ours), expected)


def check_call(trained: Trained) -> None:
    """Send the model's state dict to this worker, and back."""
    sent = trained.model.state_dict()
    own_role = runtime.RoleGroup(runtime.current_worker().actor_info.role)
    returned = own_role[0].call("echo", sent).result(TIMEOUT_S)
    require_same(returned, sent)
    # `load_state_dict` reads the versions of the modules there.
    require_same(getattr(returned, "_metadata", None), getattr(sent, "_metadata", None))


def collect_state_dicts(state: State) -> dict[str, Any]:
    return {key: owner.state_dict() for key, owner in state.items()}


def copy_through_file(value: Any) -> Any:
    file = io.BytesIO()
    torch.save(value, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


def unwrap(model: nn.Module) -> nn.Module:
    """Return the model inside `torch.compile` or `DataParallel`, whose names an export has."""
    if isinstance(model, nn.DataParallel):
        return model.module
    return getattr(model, "_orig_mod", model)
