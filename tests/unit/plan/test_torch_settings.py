"""The settings of torch that go with an entry which is sent by value."""

import pickle

import pytest
import torch

from runtime.plan import shipping
from runtime.plan.code import torch_settings
from runtime.wire import values


def set_all(dtype, precision, is_deterministic):
    torch.set_default_dtype(dtype)
    torch.set_float32_matmul_precision(precision)
    torch.backends.cudnn.deterministic = is_deterministic


@pytest.fixture(autouse=True)
def _restore_process(monkeypatch):
    monkeypatch.setattr(values, "PICKLER", values.PICKLER)  # Code that arrives replaces it.
    yield
    set_all(torch.float32, "highest", False)


def test_an_entry_brings_the_settings_that_its_script_has_changed():
    set_all(torch.float64, "high", True)
    entry = shipping.make_entry(lambda: "ran")
    set_all(torch.float32, "highest", False)

    assert pickle.loads(entry.code)() == "ran"
    assert torch.ones(1).dtype == torch.float64
    assert torch.backends.cuda.matmul.allow_tf32
    assert torch.backends.cudnn.deterministic


def test_defaults_are_not_sent():
    # Even a return to "highest" changes this one, from "none" to "ieee".
    assert torch_settings.find_changed().keys() <= {"backends.cuda.matmul.fp32_precision"}
