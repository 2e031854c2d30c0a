"""Count words with the shard ring, a DataQueue, barriers and async checkpoints.

    python -m runtime.launch --hosts node1:2,node2:2 --max-restarts 1 main.py out/counts --kill
    torchrun --standalone --nproc-per-node 2 --max-restarts 1 main.py s3://bucket/counts --kill

All hosts must share the folder. With --kill, one worker dies halfway, and the job resumes.
"""

import os
import random
import signal
import sys
from collections import Counter
from contextlib import suppress

import runtime

STEPS = 10
SHARDS_PER_STEP = 8


def read_words(shard):
    """Stand in for reading one file of a corpus."""
    return random.Random(shard).choices(["to", "be", "or", "not", "that", "is"], k=1000)


async def count_own_shards(shards, ring, me, queue):
    for shard in shards:
        if ring.get_node_for_shard("corpus", shard) == me.name:
            await queue.put_async(Counter(read_words(shard)))


async def main(me, path):
    ring = runtime.ConsistentHash(worker.name for worker in runtime.RoleGroup(me.role))
    queue = runtime.DataQueue("counts", is_master=me.rank == 0, size=SHARDS_PER_STEP)
    checkpoints = runtime.CheckpointManager(path, keep_last_n=2)
    state = {"step": 0, "counts": {}}
    with suppress(FileNotFoundError):  # The first run has no checkpoint.
        state = await checkpoints.restore_async()
        print("resumed after step", state["step"])
    counts = Counter(state["counts"])
    await runtime.barrier_async("restored")

    for step in range(state["step"] + 1, STEPS + 1):
        shards = range((step - 1) * SHARDS_PER_STEP, step * SHARDS_PER_STEP)
        await count_own_shards(shards, ring, me, queue)
        if "--kill" in sys.argv and (step, me.rank, me.restart_count) == (STEPS // 2, 1, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        if me.rank == 0:
            for shard_counts in await queue.get_async(len(shards), min_size=len(shards)):
                counts.update(shard_counts)
            # The next step begins while this checkpoint is written.
            await checkpoints.save_async({"step": step, "counts": dict(counts)}, step, alone=True)
        await runtime.barrier_async("step")

    if me.rank == 0:
        await checkpoints.wait_async()
        saved = await checkpoints.restore_async()
        words = [word for shard in range(STEPS * SHARDS_PER_STEP) for word in read_words(shard)]
        assert saved["counts"] == Counter(words), saved
        print(f"each of {len(words)} words was counted once")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    worker = runtime.init()
    runtime.run(main(worker.actor_info, path=sys.argv[1]))
