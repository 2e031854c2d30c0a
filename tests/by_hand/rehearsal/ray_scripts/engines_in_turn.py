"""Make two engines with vLLM's Ray executor, one after the other, and kill the first one's core."""

import multiprocessing

from vllm import LLM


def ask_new_engine(turn):
    llm = LLM(
        "model",
        tensor_parallel_size=2,
        distributed_executor_backend="ray",
        max_num_seqs=2,
        # This fusion is off on an A100. With it, vLLM initializes CUDA here and does not fork.
        compilation_config={"pass_config": {"fuse_allreduce_rms": False}},
    )
    [result] = llm.generate("Hello")
    print(turn, "answer:", result.outputs[0].token_ids, flush=True)
    return llm


if __name__ == "__main__":
    first = ask_new_engine("first")
    [core] = multiprocessing.active_children()
    core.kill()
    second = ask_new_engine("second")
