"""Let SGLang import without its compiled kernels, torchvision and torchaudio.

A call of a kernel raises, so no stub takes part in a result.
"""

import dis
import sys
import types
from importlib.machinery import ModuleSpec

STUBBED_PACKAGES = ("sgl_kernel", "torchvision", "torchaudio")
IMAGE_MODULE = "sglang.srt.multimodal.exact_gpu_image_preprocess"


class StubName(type):
    """Stands for any name in a stubbed module. It is a class, so that annotations can use it."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return StubName(f"{cls.__name__}.{name}", (), {})

    def __call__(cls, *args, **options):
        if cls.__name__.startswith("sgl_kernel"):
            raise RuntimeError(f"the stub {cls.__name__} was called")


class StubModule(types.ModuleType):
    def __getattr__(self, name):
        return getattr(StubName(self.__name__, (), {}), name)


class StubFinder:
    def find_spec(self, name, path, target=None):
        package = name.partition(".")[0]
        if package not in STUBBED_PACKAGES:
            return None
        if package in sys.modules or is_required_by_sglang(sys._getframe(1)):
            return ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return StubModule(spec.name)

    def exec_module(self, module):
        pass


def is_required_by_sglang(frame):
    """Return whether SGLang imports outside of a `try`. Inside, it has a fallback of its own."""
    while "importlib" in frame.f_code.co_filename:
        frame = frame.f_back
    code = frame.f_code
    try_blocks = dis.Bytecode(code).exception_entries
    is_tried = any(block.start <= frame.f_lasti < block.end for block in try_blocks)
    is_import = dis.opname[code.co_code[frame.f_lasti]] == "IMPORT_NAME"
    return "/sglang/" in code.co_filename and is_import and not is_tried


sys.meta_path.append(StubFinder())
sys.modules[IMAGE_MODULE] = StubModule(IMAGE_MODULE)
sys.modules["torchao"] = None  # Nothing needs it, and its import is slow.
