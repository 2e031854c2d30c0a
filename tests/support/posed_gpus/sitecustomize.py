"""Show the posed GPUs to what counts GPUs without CUDA: by the device files, or by NVML."""

import fnmatch
import glob
import os
import sys
from importlib.machinery import PathFinder

GPU_COUNT = int(os.environ["PYTHON_POSED_GPUS"])


class CudaFinder:
    """Replace torch's question to NVML, when `torch.cuda` is imported."""

    def find_spec(self, name, path, target=None):
        if name != "torch.cuda":
            return None
        spec = PathFinder.find_spec(name, path)
        import_cuda = spec.loader.exec_module

        def import_cuda_with_count(cuda):
            import_cuda(cuda)
            cuda._raw_device_count_nvml = lambda: GPU_COUNT

        spec.loader.exec_module = import_cuda_with_count
        return spec


def show_device_files():
    """Let `glob` and `os.access` find /dev/nvidia0 and so on, and none of the driver's files."""
    devices = [f"/dev/nvidia{number}" for number in range(GPU_COUNT)]
    real_glob = glob.glob
    real_access = os.access

    def find(pathname, **options):
        if str(pathname).startswith(("/dev/nvidia", "/proc/driver/nvidia")):
            return fnmatch.filter(devices, pathname)
        return real_glob(pathname, **options)

    def access(path, mode, **options):
        return path in devices or real_access(path, mode, **options)

    glob.glob = find
    os.access = access


sys.meta_path.insert(0, CudaFinder())
show_device_files()
