"""`register` and `blend` with real jobs, with S3, and with what Hugging Face's `datasets` saves."""

import re

import pytest

from runtime import DatasetError, DatasetRegistry, ShardedDataset
from tests.support.programs import FORKING_TORCHRUN


def test_a_job_reports_once_and_resumes_a_blend_on_other_ranks(write, shell):
    write("hub/train.jsonl", "\n".join(map(str, range(14))))
    write("hub/test.jsonl", "99")
    write(
        "train.py",
        """
        import os, sys, runtime
        if "TORCHELASTIC_RUN_ID" in os.environ and "RUNTIME_ROLE" not in os.environ:
            runtime.init()
        registry = runtime.DatasetRegistry()
        registry.register("all", "hub", "jsonl", split="all", seed=1)
        registry.register("train", "hub", "jsonl", split="train", shuffle=True)
        both = runtime.data.blend(["train", range(100, 106)], [0.7, 0.3], shuffle=True)
        loader = runtime.data.loader(both, global_batch_size=4, num_workers=1)
        checkpoints = runtime.CheckpointManager("checkpoints")
        resumes = sys.argv[1] == "resume"
        if resumes:
            checkpoints.restore({"data": loader})
        for step, batch in enumerate(loader):
            sys.stdout.write(f"saw {batch.tolist()}\\n")
            if step == 1 and not resumes:
                checkpoints.save({"data": loader}, step).committed.result()
                break
        """,
    )
    torchrun = f"{FORKING_TORCHRUN} --standalone --local-addr 127.0.0.1"
    outputs = [
        shell("peer-runtime launch -n 3 --preload torch train.py begin"),
        shell(f"{torchrun} --nproc-per-node 2 train.py resume"),
    ]
    for output in outputs:
        assert "warning" not in output.lower(), output
        assert output.count("dataset 'train': 14 samples in 1 file (train.jsonl); left") == 1
        assert output.count("an epoch of the blend has 20 samples") == 1
    batches = " ".join(re.findall(r"saw \[(.*)\]", "".join(outputs)))
    assert sorted(map(int, re.findall(r"\d+", batches))) == [*range(14), *range(100, 106)]


def test_braces_and_splits_on_s3(s3):
    keys = [f"hub/train/{number:02}.txt" for number in range(12)] + ["hub/test/00.txt"]
    for key in keys:
        s3.client.put_object(Bucket=s3.bucket, Key=key, Body=key)

    def read(path, **options):
        DatasetRegistry().register("s", f"{s3.url}/{path}", "text", **options)
        return list(ShardedDataset("s"))

    assert read("hub", split="train") == read("hub/train/{00..11}.txt") == keys[:12]
    assert read("hub/*/0*.txt", split="test") == keys[12:]
    assert read("hub/{train,test}", split="all") == keys
    with pytest.raises(DatasetError, match=r"lacks 1 of its 13 members: s3://.*/12\.txt"):
        read("hub/train/{00..12}.txt")


def test_splits_are_those_of_hugging_face(write, shell):
    write(
        "compare.py",
        """
        from pathlib import Path
        import datasets
        from datasets.data_files import DataFilesDict, get_data_patterns
        import runtime
        from runtime.datasets.files.finding import find_files

        layouts = [
            "data/train_sft-00000-of-00001-ab.jsonl data/hard-00000-of-00001.jsonl",
            "train.jsonl my_dev1.jsonl x.eval.jsonl latest.jsonl",
            "training/a.jsonl training/test.jsonl en/val_2/b.jsonl",
            "a.jsonl more/part-00000-of-00001.jsonl",
        ]
        for number, layout in enumerate(layouts):
            folder = Path(f"hub{number}").absolute()
            for name in layout.split():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / name).write_text("1")
            theirs = DataFilesDict.from_patterns(get_data_patterns(str(folder)), str(folder))
            for split, files in theirs.items():
                assert set(find_files([str(folder)], "jsonl", split).files) == set(files), split

        def make(*numbers):
            return datasets.Dataset.from_dict({"n": numbers})

        saved = datasets.DatasetDict(train=make(1, 2, 3), hard=make(4, 5))
        saved.save_to_disk("saved", num_shards={"train": 3, "hard": 1})
        saved.save_to_disk("saved")  # This leaves the three shards lying,
        datasets.load_from_disk("saved").map(lambda row: {"n": 0})  # and this its caches.
        for split in (datasets.Split.TRAIN, "hard"):
            runtime.DatasetRegistry().register("d", "saved", "arrow", split=split)
            assert list(runtime.ShardedDataset("d")) == list(saved[split])
        """,
    )
    shell("HF_HUB_OFFLINE=1 python compare.py")
