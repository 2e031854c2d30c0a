"""Run torch's CUDA operators with its CPU kernels, since the emulated driver runs no kernel.

Trainers branch on the values that they compute, so they get nowhere without any. The driver's
device memory is ordinary memory, which a CPU tensor can view. Allocations, plain copies, streams
and collectives still go through torch's CUDA code.
"""

import ctypes
import warnings
from functools import partial

import torch

# These launch no kernel.
LEFT_TO_CUDA = ("empty", "resize_", "set_", "is_set_to", "record_stream", "_local_scalar_dense")
SOFTMAXES = ("_softmax", "_log_softmax")

library = torch.library.Library("aten", "IMPL")
driver = ctypes.CDLL(None)


def install():
    kernels = {}
    for full_name in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
        namespace, _, name = full_name.partition("::")
        if namespace != "aten" or name.startswith(LEFT_TO_CUDA):
            continue
        packet, _, overload = name.partition(".")
        operator = getattr(getattr(torch.ops.aten, packet), overload or "default")
        if not operator.is_view:
            kernels[name] = partial(run_on_cpu, operator)
    for name in SOFTMAXES:
        kernels[name] = partial(compute_softmax, kernels[name])
        backward = f"{name}_backward_data"
        kernels[backward] = partial(compute_softmax_gradient, kernels[backward])

    # These kinds of attention have no CPU kernel.
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)

    wrappers = {"copy_": copy, "empty.memory_format": allocate, "empty_strided": allocate}
    with warnings.catch_warnings(action="ignore"):  # torch warns of a replaced kernel.
        for name, kernel in kernels.items():
            library.impl(name, kernel, "CUDA")
        for name, wrapper in wrappers.items():
            original = torch.library.get_kernel(f"aten::{name}", "CUDA")
            library.impl(name, partial(wrapper, original.call_boxed), "CUDA", with_keyset=True)


def run_on_cpu(operator, *args, **kwargs):
    originals = {}

    def move_to_cpu(value):
        if isinstance(value, list | tuple):
            return [move_to_cpu(item) for item in value]
        if isinstance(value, torch.device):
            return torch.device("cpu")
        if isinstance(value, torch.Generator):
            return None
        if not isinstance(value, torch.Tensor) or not value.is_cuda:
            return value
        view = view_on_cpu(value)
        originals[id(view)] = value
        return view

    def move_to_gpu(value):
        if isinstance(value, list | tuple):
            return type(value)(move_to_gpu(item) for item in value)
        if not isinstance(value, torch.Tensor):
            return value
        result = originals.get(id(value))
        if result is None:
            result = torch.empty_like(value, device=device)
        elif result.shape == value.shape:
            return result  # The operator has written in place.
        else:
            result.resize_(value.shape)
        view_on_cpu(result).copy_(value)
        return result

    cpu_args = move_to_cpu(args)
    cpu_kwargs = {name: move_to_cpu(value) for name, value in kwargs.items()}
    devices = {tensor.device for tensor in originals.values()}
    if len(devices) > 1:
        raise RuntimeError(f"{operator} got tensors on several GPUs: {devices}")
    device = devices.pop() if devices else kwargs["device"]
    overload = choose_overload(operator, args)
    return move_to_gpu(overload(*cpu_args, **cpu_kwargs))


def choose_overload(operator, args):
    """Let torch choose again where it has passed a number for a tensor, as in `values % 2`."""
    for parameter, value in zip(operator._schema.arguments, args, strict=False):
        if isinstance(value, int | float) and isinstance(parameter.type, torch.TensorType):
            return operator.overloadpacket
    return operator


def view_on_cpu(tensor):
    """Return a CPU tensor on the same memory, once the current stream has done its work."""
    if not tensor.is_cuda:
        return tensor
    if tensor.numel() == 0:
        # Unlike a view, this can be resized as an operator's `out`.
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    wait_for_stream(tensor.device)
    storage = tensor.untyped_storage()
    on_cpu = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), torch.device("cpu"), storage.nbytes()
    )
    view = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return view.set_(on_cpu, tensor.storage_offset(), tensor.shape, tensor.stride())


def wait_for_stream(device):
    stream = torch._C._cuda_getCurrentRawStream(device.index)
    driver.cudaStreamSynchronize(ctypes.c_void_p(stream))


def copy(original, keys, target, source, non_blocking=False):
    """Leave a copy to the driver if it needs no kernel."""
    source = torch.as_tensor(source, device=getattr(source, "device", "cpu"))
    are_alike = target.dtype == source.dtype and target.shape == source.shape
    if target.is_cuda and source.is_cuda and target.device != source.device:
        # The driver cannot copy between GPUs, as peft does when it loads an adapter.
        source = source.cpu()
    if are_alike and target.is_contiguous() and source.is_contiguous():
        return original(keys, target, source, non_blocking)
    view_on_cpu(target).copy_(view_on_cpu(source))
    return target


def allocate(original, keys, *args, **kwargs):
    """Allocate zeros, so that the output of a skipped kernel holds no wild index."""
    tensor = original(keys, *args, **kwargs)
    wait_for_stream(tensor.device)
    ctypes.memset(tensor.data_ptr(), 0, tensor.untyped_storage().nbytes())
    return tensor


# Only CUDA's softmax converts between dtypes itself.


def compute_softmax(kernel, values, dim, half_to_float):
    return kernel(values.float() if half_to_float else values, dim, False)


def compute_softmax_gradient(kernel, gradient, output, dim, input_dtype):
    return kernel(gradient, output, dim, gradient.dtype).to(input_dtype)
