"""The code of the manual, page by page; `docs/contributing/README.md` has the rules."""

import re
import shlex
import textwrap

import pytest

from runtime.base.version import VERSION
from runtime.launcher.command_line.options import parse_options
from tests.examples.pages import (
    PAGES,
    count_needed_gpus,
    find_fragment,
    list_blocks,
    walk_page,
)
from tests.support.gpus import export_standin
from tests.support.quiet import assert_quiet

CODE_TO_RUN = r"```(python|bash)\n(?!.*-m venv)"
RUNNABLE = [name for name, text in PAGES.items() if re.search(CODE_TO_RUN, text)]
# Blocks that are only shown: `py` is a fragment, and a block without a kind is a sample of output.
NOT_RUN = ("console", "text", "py", "")
NAMES_GPUS = r"(?i)gpu|cuda|accelerator|VirtualCluster"
REFUSAL = r"not enough devices for role|ResourceInsufficientError: .*GPU"


def list_machines():
    """Return each page with the number of GPUs on which it runs."""
    machines = []
    for page in RUNNABLE:
        code = "".join(text for kind, text in list_blocks(page) if kind not in NOT_RUN)
        without_comments = re.sub("#.*", "", code)
        uses_gpus = "torch" in without_comments or re.search(NAMES_GPUS, without_comments)
        count = max(2, count_needed_gpus(code)) if uses_gpus else 0
        machines.append((page, count))
    return machines


def make_prelude(gpus):
    """Return the lines of bash that give so many stand-in GPUs. With none, torch stays as it is."""
    prelude = "trap 'peer-runtime stop --force > /dev/null || true' ERR\n"
    return prelude + export_standin(gpus) if gpus else prelude


def assert_printed(text, output):
    for line in text.splitlines():
        pattern = re.escape(line).replace("…", ".*")
        assert re.search(f"(?m)^{pattern}$", output), output


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("page", "gpus"), list_machines())
def test_the_page_runs_as_printed(page, gpus, write, shell):
    output = ""
    for step in walk_page(page, write):
        if step.kind == "text":
            assert_printed(step.text, output)
            continue
        output = shell(make_prelude(gpus) + step.text)
        assert_quiet(output)
        if step.kind == "bash":
            assert ("Traceback" in output) == (page == "failures.md"), output


@pytest.mark.parametrize("page", [page for page in RUNNABLE if count_needed_gpus(PAGES[page])])
def test_code_that_needs_more_gpus_is_refused(page, write, shell):
    outputs = []
    for step in walk_page(page, write):
        if step.needed_gpus:
            script = make_prelude(step.needed_gpus - 1) + step.text
            outputs.append(shell(script, code=2 if step.kind == "bash" else 1))
    assert outputs
    for output in outputs:
        assert re.search(REFUSAL, output), output


def test_the_readmes_program_fails_with_its_job(write, shell):
    [program] = [code for _, code in list_blocks("README.md") if "runtime.start" in code]
    write("hello.py", "raise ValueError('bad batch')")
    assert "bad batch" in shell(f"python {write('main.py', program)}", code=1)


def test_the_only_fragment_of_the_readme_is_the_loop_of_the_guide_to_rl():
    assert "README.md" in RUNNABLE
    [fragment] = [code for kind, code in list_blocks("README.md") if kind == "py"]
    assert fragment in PAGES["rl.md"]


def test_the_page_on_upgrading_names_the_current_version():
    assert f"The current version is **{VERSION}**" in PAGES["upgrading.md"]


def test_commands_for_other_hosts_have_options_that_exist():
    commands = re.findall(
        r"(?m)^(?:\$ |exec ).*?(?:peer-runtime launch|-m runtime\.launch) (.*)",
        "".join(PAGES.values()).replace("\\\n", ""),
    )
    assert len(commands) > 8
    for command in commands:
        options = parse_options(shlex.split(command, comments=True), {})
        assert options.entry or options.job_file


RECIPE_PROGRAM = """
import time
from contextlib import suppress

import torch

import runtime

def build_model():
    return torch.nn.Linear(1, 1, bias=False)

def compute_score(model):
    return model.weight.item()

def train():
    model = build_model()
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    state = {{"model": model, "optimizer": optimizer, "step": 0}}
    checkpoints = runtime.CheckpointManager("checkpoints")
    for last_step in (40, 60):  # The second round stands for the launch after the spike.
        with suppress(FileNotFoundError):
            checkpoints.restore(state)
{going_back}
        while state["step"] < last_step:
            model.weight.grad = -torch.ones(1, 1)
            optimizer.step()
            state["step"] += 1
            if state["step"] % 10 == 0:
                checkpoints.save(state, state["step"])
        checkpoints.wait_sync()
    runtime.kv.put("trained", True)

{evaluating}
"""


def test_the_evaluator_sees_the_last_checkpoint_of_a_run_that_went_back(write, shell):
    going_back = textwrap.indent(find_fragment("checkpoints.md", "step=20"), 8 * " ")
    evaluating = find_fragment("checkpoints.md", "def evaluate")
    write("recipe.py", RECIPE_PROGRAM.format(going_back=going_back, evaluating=evaluating))
    trainer = '[roles.trainer]\nentry = "recipe:train"\nkind = "elastic"\ntotal = 2\n'
    write("job.toml", trainer + '[roles.evaluator]\nentry = "recipe:evaluate"\n')
    output = shell("peer-runtime launch --job job.toml")
    assert_quiet(output)
    assert "step 60 has the score 40.0" in output


EVALUATED_CHECKPOINTS = """
{evaluating}
import os
import signal

def build_model():
    return dict(weight=0)

def compute_score(model):
    if runtime.current_worker().actor_info.restart_count == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    return model["weight"]

def train():
    checkpoints = runtime.CheckpointManager("checkpoints")
    state = dict(model=dict(weight=7))
    step = 2
{ending}
"""
TRAINER_ROLE = '[roles.trainer]\nentry = "recipe:train"\n'


def test_the_evaluator_of_checkpoints_survives_a_kill_and_needs_only_the_model(write, shell):
    evaluating = find_fragment("checkpoints.md", "def evaluate")
    ending = textwrap.indent(find_fragment("checkpoints.md", "kv.put"), 4 * " ")
    write("recipe.py", EVALUATED_CHECKPOINTS.format(evaluating=evaluating, ending=ending))
    evaluator = '[roles.evaluator]\nentry = "recipe:evaluate"\nrestart = true\n'
    write("job.toml", TRAINER_ROLE + evaluator)
    output = shell("peer-runtime launch --job job.toml")
    assert "SIGKILL" in output
    assert output.count("step 2 has the score 7") == 1


EVALUATED_ROLLOUTS = """
import os
import signal

import runtime

class DeadlyPrompts:
    def __len__(self):
        return 4

    def __getitem__(self, index):
        if runtime.current_worker().actor_info.restart_count == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return index

held_out = DeadlyPrompts()
evaluations = []

class Rollout:
    @runtime.rpc
    def generate(self, prompt):
        return dict(reward=prompt, version=7) if prompt != 1 else None

{evaluator}

def train():
    for step in (1, 2):
{starting}
{waiting}
"""


def test_the_evaluator_of_rollouts_survives_a_kill(write, shell):
    program = EVALUATED_ROLLOUTS.format(
        evaluator=find_fragment("rl.md", "class Evaluator"),
        starting=textwrap.indent(find_fragment("rl.md", "evaluations.append"), 8 * " "),
        waiting=textwrap.indent(find_fragment("rl.md", "evaluation.result"), 4 * " "),
    )
    write("recipe.py", program)
    evaluator = '[roles.evaluator]\nentry = "recipe:Evaluator"\ndriver = false\nrestart = true\n'
    rollout = '[roles.rollout]\nentry = "recipe:Rollout"\ndriver = false\n'
    write("job.toml", TRAINER_ROLE + evaluator + rollout)
    output = shell("peer-runtime launch --job job.toml")
    assert "SIGKILL" in output
    for step in (1, 2):
        assert f"after step {step}: reward 1.25 with versions [7], 1 missing" in output
