"""Memory for large buffers that come in."""

import mmap

from runtime.transport.memory import allocate


def test_memory_is_given_although_the_kernel_refuses_the_advice(monkeypatch):
    # The kernel answers an unknown advice with EINVAL, as one without huge pages answers this one.
    monkeypatch.setattr(mmap, "MADV_HUGEPAGE", 9999)
    memory = allocate(8 << 20)
    memory[-1] = 7
    assert len(memory) == 8 << 20
    assert memory[-1] == 7
