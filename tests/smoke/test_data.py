"""Datasets, checkpoints and pipelines."""

import re


def test_training_resumes_on_more_ranks_and_sees_each_sample_once(write, run_job, shell):
    write("numbers.jsonl", "".join(f'{{"n": {number}}}\n' for number in range(24)))
    write(
        "train.py",
        """
        import contextlib
        import sys

        import torch

        import runtime

        runtime.DatasetRegistry().register("numbers", "numbers.jsonl", "jsonl", shuffle=True)
        dataset = runtime.ShardedDataset("numbers", batch_size=4).map(lambda row: row["n"])
        loader = runtime.data.loader(dataset)
        state = {"data": loader, "weight": torch.zeros(1), "step": 0}
        checkpoints = runtime.CheckpointManager("checkpoints")
        with contextlib.suppress(FileNotFoundError):
            checkpoints.restore(state)

        for batch in loader:
            for number in batch:
                print("sample", int(number))
            state["weight"] += 1
            state["step"] += 1
            if state["step"] == int(sys.argv[1]):
                break
        checkpoints.save(state, state["step"])
        checkpoints.wait_sync()
        print("weight", int(state["weight"]))
        """,
    )
    first = run_job("--nproc-per-node", "1", "train.py", "2")
    second = run_job("--nproc-per-node", "2", "train.py", "6")
    samples = re.findall(r"sample (\d+)", first + second)
    assert sorted(map(int, samples)) == list(range(24))
    assert second.count("weight 6") == 2
    shell("peer-runtime ckpt verify checkpoints")


def test_a_pipeline_calls_a_service_and_keeps_a_dead_letter(run_program):
    output = run_program("""
        import runtime

        class Judge:
            def process(self, word):
                return len(word)

        class Score:
            def execute(self, word):
                return word, self.ctx.call_service("judge", word, timeout=100)

        env = runtime.Environment("scores")
        env.register_service("judge", Judge)
        lines = env.from_collection(["to be", None, "not"])
        words = lines.flat_map(str.split, on_error="dead_letter")
        scores = words.map(Score, parallelism=2).collect()
        result = env.submit()
        print(sorted(scores))
        print([letter.packet.payload for letter in result.dead_letters])
    """)
    assert output.splitlines() == ["[('be', 2), ('not', 3), ('to', 2)]", "[None]"]
