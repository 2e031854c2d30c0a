"""Batches and pipelines with the objects of pandas, tensordict and transformers."""

import pandas as pd
import pyarrow as pa
import pytest
import torch
from tensordict import NonTensorStack, TensorDict, tensorclass
from transformers import BatchEncoding

from runtime import BatchedDataDict, DataflowError, LocalEnvironment, MisuseError
from runtime.cluster import spreading
from runtime.wire import values
from tests.unit.cluster.micro_batches import cut

LIMITS = {"max_tokens_per_microbatch": 4, "input_key": "ids", "input_lengths_key": "length"}


@pytest.fixture
def shuffled():
    return pd.DataFrame({"prompt": list("abcd"), "length": [1, 2, 3, 4]}).iloc[[2, 0, 3, 1]]


def test_images_in_a_tensordict_stay_whole(caplog):
    entries = {"pixel_values": torch.ones(2, 8, 3), "mask": torch.ones(2, 8)}
    inner = cut(8, nested=TensorDict({"inner": entries}, [2]))["nested"]["inner"]
    assert inner["pixel_values"].shape == (1, 8, 3)
    assert inner["mask"].shape == (1, 2)
    assert not caplog.text


def test_pandas_columns_are_cut_and_joined_by_position(shuffled):
    batch = BatchedDataDict(shuffled, table=shuffled, ids=torch.ones(4, 4))
    assert batch.slice(1, 3)["prompt"].tolist() == ["a", "d"]
    shards, order = batch.shard_by_batch_size(2, dynamic_batching_args=LIMITS)
    assert [shard["prompt"].tolist() for shard in shards] == [["a", "c"], ["b", "d"]]
    micro = [
        one for shard in shards for one in shard.make_microbatch_iterator_with_dynamic_shapes()
    ]
    joined = BatchedDataDict.from_batches(micro).reorder_data(order)
    assert joined["prompt"].equals(shuffled["prompt"])
    assert joined["table"].equals(shuffled)


def test_workers_get_the_items_of_a_series_by_position(shuffled):
    parts = spreading.split_into_items(shuffled["prompt"], {}, None)
    assert [part.args[0] for part in parts] == list("cadb")
    parts = spreading.split_into_items(None, {"prompt": shuffled["prompt"]}, None)
    assert [part.kwargs["prompt"] for part in parts] == list("cadb")


def make_rollouts(count, width):
    return TensorDict(
        ids=torch.arange(count * width).view(count, width),
        turns=NonTensorStack(*[["hi"] * width for _ in range(count)]),
        policy=f"v{width}",
        extra=TensorDict(logprobs=torch.ones(count, width), batch_size=[count]),
        batch_size=[count],
    )


def test_tensordicts_are_batches():
    parts = [make_rollouts(1, 1), make_rollouts(0, 1), make_rollouts(1, 2)]
    joined = BatchedDataDict.from_batches(parts, {"ids": -1, "logprobs": 9})
    assert joined["ids"].tolist() == [[0, -1], [0, 1]]
    assert (joined["turns"], joined["policy"]) == ([["hi"], ["hi", "hi"]], ["v1", "v2"])
    assert joined["extra"]["logprobs"].tolist() == [[1, 9], [1, 1]]
    _, second = BatchedDataDict(make_rollouts(4, 1)).shard_by_batch_size(2)
    assert (second["ids"].tolist(), second["policy"]) == ([[2], [3]], ["v1", "v1"])


def test_tensordicts_are_columns():
    rollouts = make_rollouts(2, 4)
    batch = BatchedDataDict(ids=rollouts["ids"], length=[3, 1], rollouts=rollouts)
    shards = batch.shard_by_batch_size(3, allow_uneven_shards=True)
    again = BatchedDataDict.from_batches(shards)["rollouts"]
    assert again["ids"].equal(rollouts["ids"])
    assert (again["turns"], again["policy"]) == (rollouts["turns"], ["v4", "v4"])
    assert batch.to_device("meta")["rollouts"]["extra", "logprobs"].is_meta

    (shard,), _ = batch.shard_by_batch_size(
        1, dynamic_batching_args=LIMITS | {"sequence_keys": ["ids"]}
    )
    for micro_batch in shard.make_microbatch_iterator_with_dynamic_shapes():
        assert micro_batch["rollouts"]["ids"].shape[1] == 4
    padded = BatchedDataDict(batch, ids=torch.zeros(2, 4))
    (shard,), _ = padded.shard_by_batch_size(1, dynamic_batching_args=LIMITS)
    with pytest.raises(MisuseError, match=r"'rollouts\.ids' has more than padding"):
        list(shard.make_microbatch_iterator_with_dynamic_shapes())

    limits = LIMITS | {"sequence_keys": ["ids", "rollouts"]}
    (shard,), order = batch.shard_by_batch_size(1, dynamic_batching_args=limits)
    micro = list(shard.make_microbatch_iterator_with_dynamic_shapes())
    joined = BatchedDataDict.from_batches(micro, {("rollouts", "ids"): -1}).reorder_data(order)
    assert joined["rollouts"]["ids"].tolist() == [[0, 1, 2], [4, -1, -1]]

    with pytest.raises(MisuseError, match=r"only some of the batches have \['ids'\]"):
        BatchedDataDict.from_batches([{"x": rollouts}, {"x": rollouts.exclude("ids")}])


def test_a_tensorclass_keeps_its_class():
    @tensorclass
    class Scores:
        reward: torch.Tensor

    scores = Scores(torch.arange(4), batch_size=[4])
    shards = BatchedDataDict(scores=scores).shard_by_batch_size(2)
    assert BatchedDataDict.from_batches(shards)["scores"].reward.tolist() == [0, 1, 2, 3]


def test_the_results_of_a_tokenizer_are_batches():
    parts = [BatchEncoding({"input_ids": [ids]}, tensor_type="pt") for ids in ([5], [6, 7])]
    assert BatchedDataDict.from_batches(parts)["input_ids"].tolist() == [[5, 0], [6, 7]]
    moved = BatchedDataDict(encoded=parts).to_device("meta")
    assert moved["encoded"][0]["input_ids"].is_meta
    assert not parts[0]["input_ids"].is_meta


@pytest.fixture
def env(monkeypatch):
    monkeypatch.setattr(values, "PICKLER", values.PICKLER)  # A pipeline changes it.
    return LocalEnvironment()


def test_a_pipeline_takes_tables_apart_into_rows(env, shuffled):
    tables = [shuffled, pa.Table.from_pandas(shuffled, preserve_index=False)]
    found = [env.from_collection(table).collect() for table in tables]
    found += [env.from_collection([table]).flat_map(lambda it: it).collect() for table in tables]
    rollouts = env.from_collection(make_rollouts(2, 1)).map(lambda row: int(row["ids"])).collect()
    env.submit()
    rows = [{"prompt": "abcd"[n], "length": n + 1} for n in (2, 0, 3, 1)]
    assert found == [rows] * 4
    assert rollouts == [0, 1]


def test_a_pipeline_does_not_take_the_names_of_columns_for_items(env, caplog):
    encoded = BatchEncoding({"input_ids": [[5]]})
    for columns in (encoded, BatchedDataDict(encoded)):
        with pytest.raises(MisuseError, match="only the keys"):
            env.from_collection(columns)
    env.from_collection({"a": 1}).flat_map(lambda key: encoded).collect()
    assert "only the keys" not in caplog.text
    with pytest.raises(DataflowError, match="has returned a BatchEncoding"):
        env.submit()
