"""The first lines of the scripts that save and restore in real jobs."""

HEAD = """
import os, signal, subprocess, time, psutil, runtime
rank, path = int(os.environ.get("RANK", 0)), os.path.abspath("c")
manager = runtime.CheckpointManager(path, keep_last_n=1)

def save_held(step):
    "Gives this rank's writer, stopped. The folder's lock keeps it from finishing before that."
    import fcntl
    os.makedirs(path, exist_ok=True)
    fcntl.flock(lock := os.open(path, os.O_RDONLY), fcntl.LOCK_SH)
    if "RANK" in os.environ:
        runtime.barrier("locked")
    manager.save({"step": step, "rank": rank}, step)
    while not (
        found := [
            p
            for p in psutil.process_iter(["cmdline"])
            if (p.info["cmdline"] or [])[-2:] == [path, str(os.getpid())]
        ]
    ):
        time.sleep(0.02)
    found[0].suspend()
    os.close(lock)
    return found[0]
"""
