"""Judge a run of the RL example by the records of its steps, oldest first.

A record has the `step`, the checksums of the weights `before` and `after` it, the batch's
`prompts_by_rank`, and the `used_weights`: the version and checksum behind each of its turns.
"""

from collections import defaultdict


def list_kept_steps(records):
    """Return the records that no resume has undone."""
    kept = []
    for record in records:
        kept[record["step"] - 1 :] = [record]
    return kept


def list_mistakes(records, config):
    """Describe all that is wrong with a finished run. `config` is that of the job file."""
    wrong_prompts = list_wrong_prompts(list_kept_steps(records), config)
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


def list_wrong_prompts(kept_steps, config):
    trained = [prompt for record in kept_steps for prompt in record["prompts_by_rank"][0]]
    places = defaultdict(list)
    for place, prompt in enumerate(trained):
        places[prompt].append(place)

    count = config["prompts"]
    mistakes = [f"prompt {prompt} is held out" for prompt in places if prompt not in range(count)]
    # Prompts overtake each other, also across the end of an epoch, but only by so many places.
    slack = (config["max_staleness"] + 1) * config["prompts_per_step"]
    for prompt in range(count):
        if len(places[prompt]) != config["epochs"]:
            mistakes.append(f"prompt {prompt} was trained {len(places[prompt])} times")
            continue
        for epoch, place in enumerate(places[prompt]):
            if not epoch * count - slack <= place < (epoch + 1) * count + slack:
                mistakes.append(f"prompt {prompt} was not trained in epoch {epoch}")
    return mistakes
