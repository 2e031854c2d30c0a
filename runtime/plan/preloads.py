"""Choose the modules that a role's zygote imports, from the scan of the program's source.

A preload must not change what the program does, and must not slow down a program that does not
need it. So there are three answers:

- Nothing, if the program does not import torch, or may set a variable before it does. Code that the
  scan cannot follow may do that.
- torch, and those of a few slow modules that the source shows a use for.
- torch alone, if the program prepares anything for those modules, or if not all of it can be read.

What only the import itself shows, such as a thread, is found by the zygote.

The table of slow modules is short on purpose: Lightning reads `RANK` at its import, and `datasets`
seeds a generator that `processes/child.py` must seed again. `--preload` overrides the choice.
"""

from __future__ import annotations

import re
import sys
from typing import NamedTuple

from runtime.job import RoleSpec
from runtime.plan.program_scan import (
    TORCH_IMPORTING_PACKAGE_PATTERN,
    EntrySources,
    ProgramScan,
    scan_program,
)
from runtime.plan.sources import find_module_files


class _SlowImport(NamedTuple):
    """Modules that are safe to fork, and how a program shows that it will import them."""

    modules: tuple[str, ...]
    use_pattern: str
    needs_transformers: bool


_SLOW_IMPORTS = (
    # torch imports its compiler at the first use of any of these names, and the compiler imports
    # FSDP and DTensor.
    _SlowImport(
        ("torch._dynamo",),
        r"\b(optim|DistributedDataParallel|fsdp|DTensor|_dynamo|torch\.compile)\b"
        r"|\b(distributed\.tensor|torch\.utils\.checkpoint)\b",
        needs_transformers=False,
    ),
    _SlowImport(
        ("torch._dynamo", "transformers.modeling_utils", "transformers.modeling_layers"),
        r"Model|[a-z0-9]For[A-Z]|Trainer|\bpipeline\(",
        needs_transformers=True,
    ),
    _SlowImport(
        ("transformers.trainer",),
        r"\b(transformers|trl)[\w.]*( import (\([^)]*|.*))?Trainer\b",
        needs_transformers=True,
    ),
    # Preload what Lightning imports through torchmetrics, since both read the rank at their own
    # import. Matplotlib stays out: each fork would delete its temporary cache folder at its exit.
    _SlowImport(
        (
            "torch._dynamo",
            "scipy.signal",
            "torchvision",
            "transformers.models.auto.modeling_auto",
            "transformers.models.auto.tokenization_auto",
        ),
        r"\b(import|from) (pytorch_)?lightning\b",
        needs_transformers=False,
    ),
)


def may_use_runtime(role: RoleSpec, scan: ProgramScan | None) -> bool:
    """Return whether a role's workers may use this package. Without sources there is no `scan`."""
    if scan is None:
        return role.entry.form != "program"
    return scan.imports_runtime or role.entry.form == "object"


def choose_preload(role: RoleSpec, scan: ProgramScan | None) -> tuple[str, ...]:
    """Return the modules that the zygote is to import for a role."""
    if role.python is not None or role.start_method != "fork":
        return ()
    runtime_needs_torch = role.sets_up_process_group or role.checks_node

    if scan is None:
        # There is no source to scan, so search the pickled code. A pickle shows only the names that
        # the code uses, and not what the imported modules do, so preload at most torch.
        code = role.entry.code or b""
        names_torch = re.search(TORCH_IMPORTING_PACKAGE_PATTERN.encode(), code)
        may_set_variable = re.search(rb"environ|putenv|load_dotenv", code)
        may_preload_torch = (names_torch or runtime_needs_torch) and not may_set_variable
        return ("torch",) if may_preload_torch else ()

    # Judge the safety by all code, and the need only by the code that the program refers to. An
    # overlooked call then costs time, and changes no result.
    _, _, entry_name = role.entry.target.partition(":")
    used = scan.leave_out_unused_functions(entry_name)
    if scan.may_set_variable_before_torch or not (used.imports_torch or runtime_needs_torch):
        return ()
    if scan.may_prepare_imports:
        return ("torch",)

    modules = ["torch"]
    for slow in _SLOW_IMPORTS:
        is_named = any(re.search(slow.use_pattern, text) for text in used.texts)
        if is_named and (used.imports_transformers or not slow.needs_transformers):
            modules += [name for name in slow.modules if _is_installed(name)]
    return tuple(dict.fromkeys(modules))


def is_preload_still_safe(preload: tuple[str, ...], sources: EntrySources) -> bool:
    """Return whether a program that was edited since `choose_preload` may keep that answer."""
    if not preload:
        return True
    scan = scan_program(sources)
    if scan.may_set_variable_before_torch:
        return False
    return preload == ("torch",) or not scan.may_prepare_imports


def _is_installed(module: str) -> bool:
    return len(find_module_files(module, sys.path)) > module.count(".")
