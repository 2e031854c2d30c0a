"""Find NCCL's C functions, and compare their declarations with its header."""

import ctypes
import importlib.metadata
import os
import subprocess

import pytest
import torch

from runtime.weights.process_groups import nccl_library
from tests.support.mock_cuda import HEADER_FOLDERS, find_packages

# What `nccl_library.py` passes to each function. ctypes passes a plain number as an int.
SIGNATURES = {
    "ncclGetVersion": "ncclResult_t(int*)",
    "ncclGetUniqueId": "ncclResult_t(ncclUniqueId*)",
    "ncclGetErrorString": "const char*(ncclResult_t)",
    "ncclGetLastError": "const char*(ncclComm_t)",
    "ncclCommInitRankConfig": "ncclResult_t(ncclComm_t*, int, ncclUniqueId, int, ncclConfig_t*)",
    "ncclCommGetAsyncError": "ncclResult_t(ncclComm_t, ncclResult_t*)",
    "ncclCommAbort": "ncclResult_t(ncclComm_t)",
    "ncclGroupStart": "ncclResult_t()",
    "ncclGroupEnd": "ncclResult_t()",
    "ncclSend": "ncclResult_t(const void*, size_t, ncclDataType_t, int, ncclComm_t, cudaStream_t)",
    "ncclRecv": "ncclResult_t(void*, size_t, ncclDataType_t, int, ncclComm_t, cudaStream_t)",
    "cudaStreamCreateWithFlags": "cudaError_t(cudaStream_t*, unsigned)",
}


def test_the_declarations_fit_the_header():
    """RUNTIME_TEST_NCCL_HEADER may name the nccl.h of another release."""
    values = {
        "ncclSuccess": nccl_library._SUCCESS,
        "ncclInProgress": nccl_library._IN_PROGRESS,
        "ncclUint8": nccl_library._UINT8,
        "NCCL_CONFIG_UNDEF_INT": nccl_library._UNSET,
        "NCCL_VERSION(2, 17, 0)": nccl_library._CONFIG_VERSION,
        "config.magic": nccl_library._CONFIG_MAGIC,
        "cudaStreamNonBlocking": nccl_library._NON_BLOCKING_STREAM,
        "sizeof(ncclUniqueId)": ctypes.sizeof(nccl_library._UniqueId),
        "sizeof(ncclResult_t)": ctypes.sizeof(ctypes.c_int),
        "sizeof(ncclDataType_t)": ctypes.sizeof(ctypes.c_int),
        "offsetof(ncclConfig_t, netName)": ctypes.sizeof(nccl_library._CommunicatorConfig),
    }
    for name, _ in nccl_library._CommunicatorConfig._fields_:
        field = getattr(nccl_library._CommunicatorConfig, name)
        values[f"offsetof(ncclConfig_t, {name})"] = field.offset
        values[f"sizeof(config.{name})"] = field.size

    packages = find_packages()
    header = os.environ.get("RUNTIME_TEST_NCCL_HEADER") or packages / "nvidia/nccl/include/nccl.h"
    lines = ["#include <cstddef>", "#include <type_traits>", f'#include "{header}"']
    lines.append("constexpr ncclConfig_t config = NCCL_CONFIG_INITIALIZER;")
    lines += [f"static_assert({name} == {value});" for name, value in values.items()]
    for name, signature in SIGNATURES.items():
        lines.append(f"static_assert(std::is_same_v<decltype({name}), {signature}>);")

    includes = [f"-I{packages / folder}" for folder in HEADER_FOLDERS]
    # Leave out CUDA's headers for small floats, which need one that torch does not bring.
    guards = [f"-D__CUDA_{kind}_H__" for kind in ("FP16", "BF16", "FP8")]
    command = ["g++", "-std=c++20", "-fsyntax-only", *guards, *includes, "-xc++", "-"]
    result = subprocess.run(command, input="\n".join(lines), text=True, stderr=subprocess.PIPE)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("case", ["shared library", "linked in", "linked in, and none installed"])
def test_the_library_is_torchs_own_or_else_an_installed_one(monkeypatch, case):
    def open_library(path):
        is_found_through_torch = path is None or path == torch._C.__file__
        if case != "shared library" and is_found_through_torch:
            return object()
        if not is_found_through_torch and case != "linked in":
            raise OSError("no such file")
        return open_real_library(path)

    open_real_library = ctypes.CDLL
    monkeypatch.setattr(ctypes, "CDLL", open_library)
    monkeypatch.setattr(nccl_library, "_find_function", nccl_library._find_function.__wrapped__)
    release = "" if "none" in case else importlib.metadata.version("nvidia-nccl-cu13")
    assert nccl_library.find_release.__wrapped__() == release
