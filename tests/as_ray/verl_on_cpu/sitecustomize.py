"""Make verl's processes start sooner. Python runs this file at its start.

It hides those packages of the test environment that an installation of verl would not have. verl
and transformers import them if they find them. These versions of `kernels` and `trl` do not fit,
and `torchao` costs each process seconds.

And it lets the actors share the imports of the libraries below verl. Each actor still imports verl
and `ray` itself.
"""

import importlib
import sys

SHARED_MODULES = (
    "torch._dynamo",
    "tensordict",
    "transformers.models.llama.modeling_llama",
    "peft",
    "fastapi",
    "hydra",
)


class ImportSharer:
    """Adds `SHARED_MODULES` to what a zygote preloads for actors. It finds no module itself."""

    def find_spec(self, name, path, target=None):
        if name == "runtime.as_ray.actor_worker" and "torch" in sys.modules:
            for module in SHARED_MODULES:
                importlib.import_module(module)
        return None


for name in ("kernels", "torchao", "trl"):
    sys.modules[name] = None
sys.meta_path.insert(0, ImportSharer())
