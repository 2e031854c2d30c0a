"""Stand for SGLang's memory saver, which needs a GPU. A pause spoils the model's parameters."""

import gc
from contextlib import nullcontext

import torch


class MemorySaver:
    enabled = True

    def region(self, tag, enable_cpu_backup=False):
        return nullcontext()

    def pause(self, tag):
        if tag != "weights":
            return
        for value in gc.get_objects():
            if issubclass(type(value), torch.nn.Parameter):
                value.data.fill_(float("nan"))

    def resume(self, tag):
        pass


torch_memory_saver = MemorySaver()
configure_subprocess = nullcontext
