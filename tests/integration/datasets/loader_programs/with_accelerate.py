"""Run on 2 ranks: loaders under accelerate and transformers' Trainer. It checks itself."""

import json
import random
from itertools import chain, islice, product

import datasets
import pytest
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator, DataLoaderConfiguration, skip_first_batches
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from tqdm import tqdm

import runtime
from runtime import MisuseError, ShardedDataset
from runtime.data import loader

# Neither the ranks nor the batches divide this.
ALL = list(range(27))
STEPS = 4


def gather(numbers):
    """Return the numbers of all ranks, sorted."""
    by_rank = [None] * dist.get_world_size()
    dist.all_gather_object(by_rank, numbers)
    return sorted(chain(*by_rank))


def flatten(batches):
    return [int(number) for batch in batches for number in batch["n"]]


def make_dataset(**options):
    return ShardedDataset("numbers", **options)


def make_table_loader(**options):
    table = datasets.Dataset.from_dict({"n": ALL})
    return loader(table, 4, shuffle=True, seed=3, **options)


def check_tables_are_told_apart():
    table = datasets.Dataset.from_dict({"n": ALL})
    state = loader(table).state_dict()
    augmented = table.with_transform(lambda rows: {"n": [random.random() for _ in rows["n"]]})
    loader(augmented).load_state_dict(state)
    with pytest.raises(MisuseError, match="content"):
        loader(table.shuffle(seed=1)).load_state_dict(state)

    splits = datasets.DatasetDict(train=table)
    for unfit in (splits, table.to_iterable_dataset(), table.to_pandas()):
        with pytest.raises(MisuseError, match=type(unfit).__name__):
            loader(unfit)


def check_torchdata_resumes():
    saved = StatefulDataLoader(make_dataset(), 2, num_workers=2)
    loop = iter(saved)
    list(islice(loop, 3))
    resumed = StatefulDataLoader(make_dataset(), 2, num_workers=2)
    resumed.load_state_dict(saved.state_dict())
    assert flatten(resumed) == flatten(loop) != []


def check_each_sample_comes_once():
    makers = [
        make_table_loader,
        lambda: DataLoader(make_dataset(), 4),
        lambda: DataLoader(make_dataset(), 4, num_workers=1),
    ]
    for dispatch, make in product((None, False, True), makers):
        config = DataLoaderConfiguration(dispatch_batches=dispatch)
        accelerator = Accelerator(cpu=True, dataloader_config=config, gradient_accumulation_steps=3)
        batches = accelerator.prepare(make())
        seen = []
        synchronized = []
        for batch in batches:
            with accelerator.accumulate():
                seen += flatten([batch])
                synchronized.append(accelerator.sync_gradients)
        assert gather(seen) == ALL
        assert synchronized == [False, False, True, True]
        assert len(batches) == STEPS
        assert flatten(batches) != seen


def check_settings_of_a_plain_loader():
    config = DataLoaderConfiguration(split_batches=True)
    splitting = Accelerator(cpu=True, dataloader_config=config)
    batches = splitting.prepare(DataLoader(make_dataset(), 8, drop_last=True))
    assert [len(batch["n"]) for batch in batches] == [4, 4, 4]

    accelerator = Accelerator(cpu=True)
    odd = make_dataset().filter(lambda row: row["n"] % 2)
    batches = accelerator.prepare(DataLoader(odd, 4, collate_fn=list))
    assert gather([row["n"] for batch in batches for row in batch]) == ALL[1::2]

    # The device "meta" shows where batches go, without a GPU.
    accelerator.state.device = torch.device("meta")
    assert next(iter(accelerator.prepare(make_table_loader())))["n"].is_meta
    accelerator.state.device = torch.device("cpu")


def check_uneven_batches_are_gathered():
    accelerator = Accelerator(cpu=True)
    not_five = ShardedDataset(ALL).filter(lambda number: number != 5)
    cases = [
        (loader(ALL, 4), ALL),
        (loader(ALL, global_batch_size=5), ALL),
        (loader(not_five, 4), ALL[:5] + ALL[6:]),
    ]
    for batches, expected in cases:
        seen = []
        for batch in accelerator.prepare(batches):
            outputs = {"pairs": torch.stack([batch, -batch], dim=1), "sum": batch.sum()}
            gathered = accelerator.gather_for_metrics(outputs)
            assert gathered["sum"].sum() == accelerator.gather(batch).sum()
            seen += gathered["pairs"].tolist()
        assert seen == [[number, -number] for number in expected]


def check_resumes():
    accelerator = Accelerator(cpu=True)
    whole = make_table_loader()
    expected = [list(whole) for _ in range(3)]

    for steps, skips in product((1, STEPS), (False, True)):
        accelerator.free_memory()
        batches = accelerator.prepare(make_table_loader())
        batches.set_epoch(1)
        loop = iter(batches)
        list(islice(loop, steps))
        accelerator.save_state(f"state-{steps}-{skips}")
        accelerator.wait_for_everyone()
        loop.close()

        accelerator.free_memory()
        batches = accelerator.prepare(make_table_loader())
        accelerator.load_state(f"state-{steps}-{skips}")
        if skips:
            batches = accelerator.skip_first_batches(batches, steps % STEPS)
        assert flatten(batches) == flatten(expected[1][steps:] or expected[2])

    rest = skip_first_batches(accelerator.prepare(make_table_loader()), 3)
    rest.set_epoch(2)
    assert len(rest) == 1
    assert flatten(rest) == flatten(expected[2][3:])


def check_a_stream_around_the_dataset():
    class Stream(IterableDataset):
        def __init__(self, samples):
            self.samples = samples

        def __iter__(self):
            yield from self.samples

    config = DataLoaderConfiguration(dispatch_batches=False)
    accelerator = Accelerator(cpu=True, dataloader_config=config)
    with pytest.raises(MisuseError, match="a second time"):
        list(accelerator.prepare(DataLoader(Stream(make_dataset()), 4)))

    # With all samples on each rank, accelerate shards them, and pads the last batch.
    for wrap in (Stream, lambda dataset: dataset):
        unsharded = wrap(make_dataset(rank=0, world_size=1))
        seen = gather(flatten(accelerator.prepare(DataLoader(unsharded, 4))))
        assert (sorted(set(seen)), len(seen)) == (ALL, 32)
    with pytest.raises(MisuseError, match="leave out rank="):
        accelerator.prepare(make_table_loader(rank=0, world_size=1))


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.seen = []

    def forward(self, n, labels=None):
        if self.training:
            self.seen.append(n.tolist())
        return {"loss": (self.weight * n).mean(), "logits": n.float()}


class OwnLoader(transformers.Trainer):
    def get_train_dataloader(self):
        return make_table_loader(rank=dist.get_rank(), world_size=dist.get_world_size())


class OwnPreparedLoader(transformers.Trainer):
    def get_train_dataloader(self):
        return self.accelerator.prepare(make_table_loader())


def make_trainer(kind, batch_size=4, accumulation=2, **data):
    arguments = transformers.TrainingArguments(
        kind.__name__,
        max_steps=6,
        gradient_accumulation_steps=accumulation,
        per_device_train_batch_size=batch_size,
        per_device_eval_batch_size=4,
        save_steps=1,
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    return kind(Model(), arguments, **data)


def check_trainer():
    for kind in (transformers.Trainer, OwnLoader, OwnPreparedLoader):
        trainer = make_trainer(kind, train_dataset=make_dataset())
        trainer.train()
        seen = trainer.model.seen
        epochs = [list(chain(*seen[first : first + STEPS])) for first in range(0, len(seen), STEPS)]
        assert list(map(gather, epochs)) == [ALL] * 3
        assert epochs[0] != epochs[1] != epochs[2]

        # At the end of the first epoch, and within the second.
        for step in (2, 3):
            resumed = make_trainer(kind, train_dataset=make_dataset())
            resumed.train(f"{kind.__name__}/checkpoint-{step}")
            assert resumed.model.seen == seen[2 * step :], (kind, step)

    labelled = make_dataset().map(lambda row: row | {"labels": 0})
    predictions = make_trainer(transformers.Trainer).predict(labelled).predictions
    assert sorted(predictions.tolist()) == ALL


def list_rates(make_loader, count, is_prepared_first):
    """Return the rates of a schedule that is sized by the loader's length."""
    accelerator = Accelerator(cpu=True)
    batches = make_loader(range(count), batch_size=2)
    next(iter(batches))
    if is_prepared_first:
        batches = accelerator.prepare(batches)
    length = len(batches) * (accelerator.num_processes if is_prepared_first else 1)
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1)
    schedule = transformers.get_cosine_schedule_with_warmup(optimizer, 2, length)
    batches, optimizer, schedule = accelerator.prepare(batches, optimizer, schedule)
    rates = []
    for _ in batches:
        rates += schedule.get_last_lr()
        optimizer.step()
        schedule.step()
    return rates


def check_schedules_run_as_with_torchs_loader():
    for case in product((40, 42), (False, True)):
        assert list_rates(loader, *case) == list_rates(DataLoader, *case), case

    unprepared = loader(range(40), batch_size=2)
    assert len(unprepared) == 20
    with pytest.raises(MisuseError, match=r"accelerator\.prepare"):
        list(unprepared)
    splitting = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(split_batches=True))
    with pytest.raises(MisuseError, match="with split_batches"):
        splitting.prepare(unprepared)

    for world in (1, 2):
        told = loader(range(40), batch_size=2, rank=dist.get_rank() % world, world_size=world)
        assert len(told) == len(list(tqdm(told, disable=True))) == 20 // world

    looped = loader(range(40), batch_size=2)
    assert len(list(looped)) == len(looped) == 10
    with pytest.raises(MisuseError, match="one rank's steps"):
        Accelerator(cpu=True).prepare(looped)


def check_a_save_leaves_an_evaluation_alone():
    accelerator = Accelerator(cpu=True)
    validation = accelerator.prepare(make_table_loader())
    for _ in range(3):
        with torch.no_grad():
            assert len(list(islice(validation, 3))) == 3
        accelerator.save_state("evaluated")
        assert validation.state_dict()["position"] == 0


def main():
    first = Accelerator(cpu=True)
    if first.is_main_process:
        with open("numbers.jsonl", "w") as file:
            file.writelines(json.dumps({"n": number}) + "\n" for number in ALL)
    first.wait_for_everyone()
    runtime.DatasetRegistry().register("numbers", "numbers.jsonl", "jsonl", shuffle=True)

    check_tables_are_told_apart()
    check_torchdata_resumes()
    check_each_sample_comes_once()
    check_settings_of_a_plain_loader()
    check_uneven_batches_are_gathered()
    check_schedules_run_as_with_torchs_loader()
    check_a_save_leaves_an_evaluation_alone()
    check_resumes()
    check_a_stream_around_the_dataset()
    check_trainer()
    print("all checks have passed")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
