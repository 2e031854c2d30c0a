"""Load the compiled half of the stand-in. Its functions are at the end of native/standin.cpp."""

import ctypes
import os
import sys


def find_library():
    for folder in sys.path:
        path = os.path.join(folder, "libstandin.so")
        if os.path.exists(path):
            return path
    raise ImportError("libstandin.so is not on PYTHONPATH: use tests.support.gpus.standin_env")


library = ctypes.CDLL(find_library())

# ctypes takes every argument and result that is not declared here for an int.
library.standin_get_busy.restype = ctypes.c_double
library.standin_get_counter.restype = ctypes.c_int64
library.standin_get_device_bytes.restype = ctypes.c_int64
library.standin_get_memory_fraction.restype = ctypes.c_double
library.standin_install_devices.argtypes = [ctypes.c_int, ctypes.c_int64]
library.standin_is_context_lost.restype = ctypes.c_bool
library.standin_is_in_bad_fork.restype = ctypes.c_bool
library.standin_note_access.argtypes = [ctypes.c_void_p, ctypes.c_bool]
library.standin_pin.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
library.standin_pin.restype = ctypes.c_bool
library.standin_resize_storage.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
library.standin_set_busy.argtypes = [ctypes.c_double]
library.standin_set_default_generator.argtypes = [ctypes.c_int, ctypes.c_void_p]
library.standin_set_memory_fraction.argtypes = [ctypes.c_double, ctypes.c_int]
library.standin_unpin.argtypes = [ctypes.c_void_p]
library.standin_unpin.restype = ctypes.c_bool
