"""Build and install what tests would otherwise fetch on first use, while other tests wait.

`tox run -e prepare` runs this.
"""

from tests.support.gpus import build_library
from tests.support.real_storage import install_minio
from tests.support.testbed.slurm_packages import unpack_slurm

if __name__ == "__main__":
    build_library()
    install_minio()
    unpack_slurm()
