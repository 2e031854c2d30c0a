"""Define the seven operators that vLLM 0.36 needs to generate, and the older CPU build lacks.

They prepare a batch and sample from its logits. The model itself needs none of them. `install.py`
puts them in place of the functions in `vllm/_cpu_ops.py`, whose names and parameters they have.
They support neither draft tokens nor the seeds of single requests.

vLLM keeps each request's state in one row of several tables. `idx_mapping` has that row for each
request of the batch, and `query_start_loc` says where the request's tokens begin in the batch.
"""

import torch


def _list_requests(idx_mapping, query_start_loc):
    """Return each request's row in the tables, and where its tokens begin and end in the batch."""
    bounds = query_start_loc.tolist()
    rows = idx_mapping.tolist()
    return [(row, bounds[index], bounds[index + 1]) for index, row in enumerate(rows)]


def gather_block_table_cpu(block_table, output, idx_mapping, num_blocks, num_reqs_padded):
    """Copy the numbers of each request's cache blocks to its place in the batch."""
    for index, row in enumerate(idx_mapping.tolist()):
        count = int(num_blocks[row])
        output[index, :count] = block_table[row, :count]


def compute_slot_mapping_cpu(
    block_table,
    slot_mapping,
    idx_mapping,
    query_start_loc,
    positions,
    block_size,
    mapping_enabled,
    pad_slot_id,
):
    """Find the slot of the KV cache to which each token of the batch is written."""
    slot_mapping.fill_(pad_slot_id)
    if not mapping_enabled:
        return
    for row, start, end in _list_requests(idx_mapping, query_start_loc):
        own_positions = positions[start:end]
        blocks = block_table[row, own_positions // block_size]
        slot_mapping[start:end] = blocks * block_size + own_positions % block_size


def prepare_prefill_inputs_cpu(
    input_ids,
    next_prefill_tokens,
    idx_mapping,
    query_start_loc,
    all_token_ids,
    prefill_len,
    num_computed_tokens,
):
    """Put the next part of each unfinished prompt into the batch."""
    for row, start, end in _list_requests(idx_mapping, query_start_loc):
        computed = int(num_computed_tokens[row])
        if computed < prefill_len[row]:
            input_ids[start:end] = all_token_ids[row, computed : computed + end - start]


def prepare_pos_seq_lens_cpu(idx_mapping, query_start_loc, num_computed_tokens, pos, seq_lens):
    """Find each token's position, and each request's length after this step."""
    seq_lens.zero_()
    for index, (row, start, end) in enumerate(_list_requests(idx_mapping, query_start_loc)):
        pos[start:end] = num_computed_tokens[row] + torch.arange(end - start)
        seq_lens[index] = num_computed_tokens[row] + end - start


def combine_sampled_and_draft_tokens_cpu(
    input_ids,
    idx_mapping,
    last_sampled_tokens,
    query_start_loc,
    seq_lens,
    prefill_len,
    draft_tokens,
    cu_num_logits,
    num_logits,
    num_new_sampled_tokens,
):
    """Put the last sampled tokens into the batch, and return the places whose logits are needed."""
    requests = _list_requests(idx_mapping, query_start_loc)
    for index, (row, _, end) in enumerate(requests):
        is_decoding = seq_lens[index] > prefill_len[row]
        if is_decoding:
            input_ids[end - 1] = int(last_sampled_tokens[row])
    return torch.tensor([end - 1 for _, _, end in requests], dtype=torch.int64)


def post_update_cpu(
    idx_mapping,
    num_computed_tokens,
    last_sampled_tokens,
    output_bin_counts,
    sampled_tokens,
    num_sampled,
    num_rejected,
    query_start_loc,
    all_token_ids,
    total_len,
):
    """Record in the tables what a step has computed and sampled."""
    for index, row in enumerate(idx_mapping.tolist()):
        if row < 0:  # vLLM marks a request that it has removed in this way.
            continue
        for token in sampled_tokens[index, : int(num_sampled[index])].tolist():
            last_sampled_tokens[row] = token
            all_token_ids[row, int(total_len[row])] = token
            total_len[row] += 1
            if output_bin_counts is not None:
                output_bin_counts[row, token] += 1
        if query_start_loc is not None:
            num_computed_tokens[row] += query_start_loc[index + 1] - query_start_loc[index]
        num_computed_tokens[row] -= num_rejected[index]


def gumbel_sample_cpu(
    logits,
    expanded_idx_mapping,
    temperature,
    seeds,
    positions,
    apply_temperature,
    is_drafting,
    use_fp64,
):
    """Return a token for each row of `logits`. At the temperature 0, that is the likeliest."""
    temperatures = temperature[expanded_idx_mapping.long()].unsqueeze(1)
    is_random = temperatures > 0
    scores = logits.float()
    if apply_temperature:
        scores = scores / temperatures.where(is_random, 1.0)
    gumbel_noise = -torch.empty_like(scores).exponential_().log()
    return (scores + gumbel_noise.where(is_random, 0.0)).argmax(-1)
