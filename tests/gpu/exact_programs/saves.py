"""Check that saves and restores are exact while the GPU lags behind the host.

The arguments name the checks. Each runs with an in-memory checkpoint, and with a durable one.
"""

import sys
import tempfile

import standin
import torch
from outcomes import reporting
from torch import nn

import runtime
from tests.support.gpus import are_gpus_real

# A real GPU needs large tensors, or each copy would be over before anything could disturb it.
ELEMENT_COUNT = 1 << (22 if are_gpus_real() else 16)
WIDTH = 1024 if are_gpus_real() else 64
WEIGHT_COUNT = 6
LAG_S = 0.05 if are_gpus_real() else 0.001
CHECKED_STEP = 3


class Run:
    """The checkpoints of one check."""

    def __init__(self, folder, is_durable):
        self._folder = folder
        self._is_durable = is_durable
        self.checkpoints = runtime.CheckpointManager(folder)

    def warm_up(self, state):
        """Fill both in-memory copies, so that the next save does not wait for pinning."""
        if not self._is_durable:
            for step in range(1, CHECKED_STEP):
                self._save(state, step)

    def save(self, state):
        self._save(state, CHECKED_STEP)

    def restore(self, state=None):
        # An export stores an in-memory step, which only a restarted worker could restore otherwise.
        self.checkpoints.export(f"{self._folder}/mark.safetensors", key="mark")
        return self.checkpoints.restore(state, step=CHECKED_STEP)

    def _save(self, state, step):
        marked = state | {"mark": torch.ones(1)}
        self.checkpoints.save(marked, step, durable=self._is_durable)


def assert_save_survives(run, disturb):
    """Save weights whose last change is only queued, and call `disturb` with them right after."""
    weights = [torch.zeros(ELEMENT_COUNT, device="cuda") for _ in range(WEIGHT_COUNT)]
    state = {"weights": weights}
    run.warm_up(state)
    standin.busy(LAG_S)
    fill(weights, 7)
    run.save(state)
    disturb(weights)
    assert all((weight == 7).all() for weight in run.restore()["weights"])


def fill(weights, value=-1):
    # Begin with the weight that a save copies last.
    for weight in reversed(weights):
        weight.fill_(value)


def allocate(tensor_count):
    return [torch.full((ELEMENT_COUNT,), -1.0, device="cuda") for _ in range(tensor_count)]


def check_a_change_on_another_stream(run):
    def fill_on_another_stream(weights):
        with torch.cuda.stream(torch.cuda.Stream()):
            fill(weights)
        torch.cuda.synchronize()

    assert_save_survives(run, fill_on_another_stream)


def check_a_save_on_a_side_stream(run):
    with torch.cuda.stream(torch.cuda.Stream()):
        assert_save_survives(run, fill)


def check_the_deterministic_mode(run):
    # In this mode, `torch.empty` queues a kernel that fills the new memory.
    torch.use_deterministic_algorithms(True)
    try:
        assert_save_survives(run, fill)
    finally:
        torch.use_deterministic_algorithms(False)


def check_memory_that_is_freed_and_used_again(run):
    def replace(weights):
        weights.clear()
        torch.cuda.empty_cache()
        allocate(2 * WEIGHT_COUNT)

    assert_save_survives(run, replace)


def check_a_step_that_needs_all_memory(run):
    activation_count = 10
    torch.cuda.empty_cache()
    # Leave room for half a tensor more, so that no copy of a weight fits.
    needed_bytes = (WEIGHT_COUNT + activation_count + 0.5) * ELEMENT_COUNT * 4
    _, total_bytes = torch.cuda.mem_get_info()
    fraction = (torch.cuda.memory_reserved() + needed_bytes) / total_bytes
    torch.cuda.set_per_process_memory_fraction(fraction)
    try:
        assert_save_survives(run, lambda _: allocate(activation_count))
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


def draw(*shape):
    return torch.randn(shape).cuda()


def draw_bytes(dtype):
    return torch.randint(100, (101, 513), dtype=torch.uint8).cuda().view(dtype)


def draw_unusual_tensors():
    complex_matrix = torch.complex(draw(40, 41), draw(40, 41))
    return {
        "float8_e4m3fn": draw_bytes(torch.float8_e4m3fn),
        "float8_e5m2": draw_bytes(torch.float8_e5m2),
        "float8_e8m0fnu": draw_bytes(torch.float8_e8m0fnu),
        "float4_e2m1fn_x2": draw_bytes(torch.float4_e2m1fn_x2),
        "transposed float8": draw_bytes(torch.float8_e4m3fn).t(),
        "int8": draw_bytes(torch.int8),
        "bool": draw(10_001) > 0,
        "double": draw(5_001).double(),
        "transposed": draw(101, 77).t(),
        "gaps": draw(100, 100)[1::3, ::2],
        "channels last": draw(8, 33, 31, 29).to(memory_format=torch.channels_last),
        "unaligned": draw(10_003).bfloat16()[1:],
        "conjugate": complex_matrix.conj(),
        "negative": complex_matrix.clone().conj().imag,
        "scalar": draw(),
        "on the host": torch.randn(30, 31),
        "large": draw(2 * ELEMENT_COUNT),
    }


def read_bytes(tensor):
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return dense.reshape(-1).view(torch.uint8).to("cpu", copy=True)


def check_layouts_and_dtypes(run):
    tensors = draw_unusual_tensors()
    expected = {name: read_bytes(tensor) for name, tensor in tensors.items()}
    others = {"tensors": draw_unusual_tensors()}
    run.warm_up(others)
    run.save({"tensors": tensors})
    for tensor in tensors.values():
        tensor.untyped_storage().fill_(1)
    for restored in (run.restore(), run.restore(others)):
        for name, tensor in restored["tensors"].items():
            assert read_bytes(tensor).equal(expected[name]), name
        assert restored["tensors"].keys() == expected.keys()


def make_trainer(**settings):
    blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1)) for _ in range(4)]
    model = nn.Sequential(*blocks).cuda()
    optimizer = torch.optim.AdamW(model.parameters(), **settings)
    return {"model": model, "optimizer": optimizer, "random": runtime.RandomState()}


def train(trainer, step_count=1):
    for _ in range(step_count):
        batch = torch.randn(16, WIDTH, device="cuda")
        trainer["model"](batch).square().mean().backward()
        trainer["optimizer"].step()
        trainer["optimizer"].zero_grad()


def read_trainer(trainer):
    tensors = list(trainer["model"].parameters())
    for moments in trainer["optimizer"].state.values():
        tensors += [moments[name] for name in sorted(moments)]
    return torch.cat([read_bytes(tensor) for tensor in tensors])


def assert_resumes(run, **settings):
    """Assert that both the running trainer and a new one repeat the two steps after a save."""
    running = make_trainer(**settings)
    train(running)
    run.warm_up(running)
    standin.busy(LAG_S)
    train(running)
    run.save(running)
    train(running, step_count=2)
    expected = read_trainer(running)
    for trainer in (running, make_trainer(**settings)):
        run.restore(trainer)
        train(trainer, step_count=2)
        assert read_trainer(trainer).equal(expected)


def check_fused_adamw(run):
    assert_resumes(run, fused=True)


def check_capturable_adamw(run):
    assert_resumes(run, capturable=True, amsgrad=True)


def check_a_step_that_is_a_cuda_graph(run):
    """Capture a whole step right after a save, save between replays, and go back."""
    trainer = make_trainer(capturable=True, fused=True)
    # torch asks for some steps on a side stream before a capture.
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda.synchronize()
        train(trainer, step_count=3)
        torch.cuda.synchronize()
    run.warm_up(trainer)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        train(trainer)

    graph.replay()
    run.save(trainer)
    graph.replay()
    graph.replay()
    expected = read_trainer(trainer)

    run.restore(trainer)
    graph.replay()
    graph.replay()
    assert read_trainer(trainer).equal(expected)


for check_name in sys.argv[1:]:
    for is_durable in (False, True):
        with tempfile.TemporaryDirectory(dir=".") as folder:
            run = Run(folder, is_durable)
            with reporting(f"{check_name} with {is_durable=}"):
                globals()[check_name](run)
            run.checkpoints.drop_held_steps()
