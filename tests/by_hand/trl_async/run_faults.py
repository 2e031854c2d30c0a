"""Check that TRL's `AsyncGRPOTrainer` with a real `vllm serve` goes on through faults.

No test starts this. Run it where vLLM, TRL, peft and this package are installed, with a new folder:

    python tests/by_hand/trl_async/run_faults.py /tmp/one-rank
    python tests/by_hand/trl_async/run_faults.py /tmp/two-ranks --ranks 2

It kills the trainer's last rank, kills the server, restarts the trainer by the command, and stops
the job and launches it again. It exits with 0 if all checks hold. The job's output is in the
folder's `console.log`.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from itertools import groupby, pairwise
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

COMMAND = [sys.executable, "-m", "runtime"]
JOB_NAME = f"trl-async-{os.getpid()}"
LAST_STEP = 22
SAVE_STEPS = 4
ROUNDING = 0.05
"""The mean gap between two log-probabilities that the server's bfloat16 can explain."""


def save_tiny_model():
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.1,
    )
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)
    model.save_pretrained("model")
    tokenizer.save_pretrained("model")
    return model


def read_records(name):
    path = Path(name)
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def list_attempts():
    """Return the steps of each trainer process."""
    records = read_records("steps.jsonl")
    return [list(steps) for _, steps in groupby(records, lambda record: record["pid"])]


@contextmanager
def launch(ranks):
    options = ["--job", "job.toml", "--log-dir", "logs", "--shutdown-timeout", "90"]
    options += ["--set", f"name={JOB_NAME}", "--set", f"roles.trainer.total={ranks}"]
    with open("console.log", "a") as console:
        launcher = subprocess.Popen(
            [*COMMAND, "launch", *options],
            stdout=console,
            stderr=subprocess.STDOUT,
        )
    try:
        yield launcher
    finally:
        if launcher.poll() is None:
            subprocess.run([*COMMAND, "stop", "--force", JOB_NAME], check=False)
            launcher.wait()


def wait_for_step(launcher, step):
    while not any(record["step"] >= step for record in read_records("steps.jsonl")):
        assert launcher.poll() is None, f"the job has ended before step {step}"
        time.sleep(0.05)
    print(time.strftime("%X"), "step", step, flush=True)


def wait_for_attempt(launcher, number):
    while len(list_attempts()) < number:
        assert launcher.poll() is None, f"the job has ended before attempt {number}"
        time.sleep(0.05)


def find_pid(role):
    status = json.loads(subprocess.check_output([*COMMAND, "status", "--json", JOB_NAME]))
    return status["roles"][role][-1]["pid"]


def run_through_faults(ranks):
    with launch(ranks) as launcher:
        for role, step, next_attempt in (("trainer", 5, 2), ("vllm", 9, 3)):
            wait_for_step(launcher, step)
            os.kill(find_pid(role), signal.SIGKILL)
            wait_for_attempt(launcher, next_attempt)
        wait_for_step(launcher, 12)
        subprocess.run([*COMMAND, "restart", "trainer", "--job", JOB_NAME], check=True)
        wait_for_attempt(launcher, 4)
        subprocess.run([*COMMAND, "stop", JOB_NAME], check=True)
        launcher.wait()
    with launch(ranks) as launcher:
        assert launcher.wait() == 0


def measure_gap_to_files(model, completion):
    """Return how far the server's log-probabilities are from those of the model's files."""
    prompt, tokens = completion["prompt"], completion["tokens"]
    with torch.no_grad():
        logits = model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1]
    log_probs = logits.log_softmax(-1)[range(len(tokens)), tokens]
    return (log_probs - torch.tensor(completion["log_probs"])).abs().mean().item()


def check_results(model):
    """Print each check, and return whether all hold."""
    results = []

    def check(holds, text):
        print("ok    " if holds else "FAILED", text)
        results.append(holds)

    attempts = list_attempts()
    spans = [(steps[0]["step"], steps[-1]["step"]) for steps in attempts]
    check(len(spans) == 5 and spans[-1][1] == LAST_STEP, f"five attempts train the steps {spans}")
    redone = [before[1] + 1 - after[0] for before, after in pairwise(spans)]
    check(all(0 <= count <= SAVE_STEPS for count in redone), f"the resumes redo {redone} steps")
    check(redone[2:] == [0, 0], "the restart and the stop lose no step")

    completions = read_records("completions.jsonl")
    for first, *_ in attempts[1:]:
        # Only an attempt's first step is on-policy. Later ones train on older versions' samples.
        check(first["gap"] < ROUNDING, f"step {first['step']}: gap to trainer {first['gap']:.4f}")
        own = [each for each in completions if each["pid"] == first["pid"]]
        control, *gaps = [measure_gap_to_files(model, each) for each in own]
        check(min(gaps) > ROUNDING, f"{len(gaps)} completions: least gap to files {min(gaps):.4f}")
        check(control < ROUNDING, f"the control without the adapter: gap to files {control:.4f}")

    # TRL itself asks for /health twice at each start, and those lines must stay.
    shown = Path("console.log").read_text().count("GET /health")
    check(shown == 2 * len(attempts), f"the console shows {shown} requests for /health")
    return all(results)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    parser.add_argument("--ranks", type=int, default=1)
    options = parser.parse_args()

    shutil.copytree(Path(__file__).parent, options.folder)
    os.chdir(options.folder)
    model = save_tiny_model()
    run_through_faults(options.ranks)
    sys.exit(0 if check_results(model) else 1)


if __name__ == "__main__":
    main()
