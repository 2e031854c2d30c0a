"""Judge a run of the RL example by the records of its steps, oldest first.

A record has the `step`, the checksums of the weights `before` and `after` it, the batch's
`prompts_by_rank`, and the `used_weights`: the version and checksum behind each of its turns.
"""

from collections import defaultdict

from tests.rl.job import BAD_PROMPTS


def list_kept_steps(records):
    """Return the records that no resume has undone."""
    kept = []
    for record in records:
        kept[record["step"] - 1 :] = [record]
    return kept


def list_mistakes(records, config, skipped=()):
    """Describe all that is wrong with a finished run. `config` is that of the job file.

    `skipped` has each prompt that was put off or skipped, even if a resume has undone that.
    """
    wrong_prompts = list_wrong_prompts(list_kept_steps(records), config, skipped)
    return list_wrong_steps(records, config["max_staleness"]) + wrong_prompts


def list_wrong_steps(records, max_staleness):
    """Judge each step, even one that was undone later, by the weights that had led up to it."""
    mistakes = []
    checksums = {0: records[0]["before"]}
    for record in records:
        step = record["step"]
        # After a resume, a version's number comes again, with other weights.
        checksums = {version: checksums[version] for version in checksums if version < step}
        if checksums.get(step - 1) != record["before"]:
            mistakes.append(f"step {step} did not begin with the weights of step {step - 1}")
        for version, checksum in record["used_weights"]:
            if checksums.get(version) != checksum:
                mistakes.append(f"step {step} has a turn from undone weights of version {version}")
            elif step - 1 - version > max_staleness:
                mistakes.append(f"step {step} has a turn from version {version}, which is too old")
        first, *others = record["prompts_by_rank"]
        if any(prompts != first for prompts in others):
            mistakes.append(f"the ranks have different batches in step {step}")
        checksums[step] = record["after"]
    return mistakes


def list_wrong_prompts(kept_steps, config, skipped):
    trained = [prompt for record in kept_steps for prompt in record["prompts_by_rank"][0]]
    places = defaultdict(list)
    for place, prompt in enumerate(trained):
        places[prompt].append(place)

    count = config["prompts"]
    mistakes = [f"prompt {prompt} is held out" for prompt in places if prompt not in range(count)]
    healthy_skipped = sorted(set(skipped) - set(BAD_PROMPTS.values()))
    mistakes += [f"prompt {prompt} is healthy, but was skipped" for prompt in healthy_skipped]
    # Prompts overtake each other, also across the end of an epoch. One that is repeated may come
    # any time later, but none comes earlier than by so many places.
    slack = (config["max_staleness"] + 1) * config["prompts_per_step"] + len(skipped)
    for prompt in range(count):
        missing = config["epochs"] - len(places[prompt])
        if not 0 <= missing <= skipped.count(prompt):
            mistakes.append(f"prompt {prompt} was trained {len(places[prompt])} times")
            continue
        for epoch, place in enumerate(places[prompt]):
            if place < epoch * count - slack:
                mistakes.append(f"prompt {prompt} was not trained in epoch {epoch}")
    return mistakes
