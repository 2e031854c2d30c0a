"""Give tests storage as clusters have it: MinIO, and FUSE mounts of a folder. All need root."""

import base64
import ctypes
import fcntl
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from tests.support.needs import need, need_root
from tests.support.testbed.s3_server import CREDENTIALS
from tests.support.testbed.waiting import wait_for
from tests.support.venvs import ROOT

_MINIO_VERSION = "2025.01.20.14.49.07"
_MINIO_ADDRESS = "127.0.0.1:9000"
_CLONE_NEWNET = 0x40000000
_MODEL = Path(__file__).resolve().parent / "testbed" / "bucket_mount.py"


def install_minio() -> Path:
    """Install conda-forge's MinIO in `build/`, unless it is there, and return the program."""
    prefix = ROOT / "build" / f"minio-{_MINIO_VERSION}"
    program = prefix / "bin" / "minio"
    prefix.parent.mkdir(exist_ok=True)
    with open(prefix.parent / "minio.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            need(shutil.which("micromamba"), "micromamba")
            create = ["micromamba", "create", "--yes", "--quiet", "--prefix", prefix]
            package = ["--override-channels", "-c", "conda-forge", f"minio-server={_MINIO_VERSION}"]
            subprocess.run([*create, *package], check=True)
    return program


@contextmanager
def run_minio(folder: Path) -> Iterator[str]:
    """Serve objects out of `folder`, and yield the URL. The key for SSE-KMS is named "key".

    MinIO may look for updates, so this thread and all that it starts have only loopback meanwhile.
    """
    need_root()
    command = [install_minio(), "server", "--quiet", "--address", _MINIO_ADDRESS, folder / "data"]
    settings = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_ROOT_USER": CREDENTIALS["AWS_ACCESS_KEY_ID"],
        "MINIO_ROOT_PASSWORD": CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
        "MINIO_KMS_SECRET_KEY": f"key:{base64.b64encode(bytes(32)).decode()}",
    }
    url = f"http://{_MINIO_ADDRESS}"

    def is_ready() -> bool:
        assert server.poll() is None, "MinIO has ended"
        with suppress(OSError), build_opener(ProxyHandler({})).open(f"{url}/minio/health/cluster"):
            return True
        return False

    with _leave_the_network(), subprocess.Popen(command, env=settings) as server:
        try:
            wait_for(is_ready, "MinIO")
            yield url
        finally:
            server.kill()


@contextmanager
def _leave_the_network() -> Iterator[None]:
    """Put this thread into a network namespace that has only loopback."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as usual_network:
        need(libc.unshare(_CLONE_NEWNET) == 0, "network namespaces")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert libc.setns(usual_network.fileno(), _CLONE_NEWNET) == 0


@contextmanager
def mount_folder(
    kind: str, store: Path, mount: Path, cache_s: float, bytes_per_s: int = 0
) -> Iterator[Path]:
    """Mount `store` with "rclone", or with a kind of `testbed/bucket_mount.py`.

    rclone reads and writes at `bytes_per_s`, unless that is 0.
    """
    need_root()
    need(os.path.exists("/dev/fuse"), "FUSE")
    if kind == "rclone":
        need(shutil.which("rclone"), "rclone")
        options = [
            "--config=/dev/null",
            f"--dir-cache-time={cache_s}s",
            f"--bwlimit={bytes_per_s}B",
        ]
        command = ["rclone", "mount", *options, store, mount]
    else:
        need(os.path.exists("/usr/lib/python3/dist-packages/fusepy.py"), "python3-fusepy")
        command = ["/usr/bin/python3", "-I", _MODEL, kind, store, mount, str(cache_s)]
    store.mkdir(exist_ok=True)
    mount.mkdir()

    def is_mounted() -> bool:
        assert daemon.poll() is None, f"the mount with {kind} has ended"
        return os.path.ismount(mount)

    with subprocess.Popen(command) as daemon:
        try:
            wait_for(is_mounted, f"the mount with {kind}")
            yield mount
        finally:
            subprocess.run(["umount", "--lazy", mount], check=False)
            daemon.kill()
