"""Which nodes the first node lets into its job."""

import pytest
from msgspec.structs import replace

from runtime.agent.applicants import Applicant, derive_program_name, find_reason_to_refuse
from runtime.job import Entry

FIRST = Applicant("node1", 1000, "ada", {"default": "train"})
NODE = replace(FIRST, host="node2")


@pytest.mark.parametrize(
    "entry",
    [
        Entry("script", "train.py"),
        Entry("script", "/mnt/other/train.py", ("--shard", "2")),
        Entry("module", "project.train"),
        Entry("object", "project.main:train"),
        Entry("program", "./bin/train"),
    ],
)
def test_a_program_is_the_same_whatever_its_path_and_arguments(entry):
    assert derive_program_name(entry) == "train"


@pytest.mark.parametrize(
    "node",
    [
        NODE,
        replace(NODE, uid=1001),
        replace(NODE, user=""),
        replace(NODE, programs={}),
        replace(NODE, programs={"default": "serve"}, job_id="j"),
    ],
)
def test_a_node_of_the_same_user_that_means_the_job_is_let_in(node):
    assert find_reason_to_refuse(node, FIRST, has_key=False) == ""


@pytest.mark.parametrize(
    ("node", "words"),
    [
        (replace(NODE, user="bob"), "another user's"),
        (replace(NODE, user="bob", job_id="123"), "another user's"),
        (replace(NODE, user="", uid=1001), "another user's"),
        (replace(NODE, programs={"default": "serve"}), "node2 runs the program 'serve'"),
        (replace(NODE, programs={"server": "serve"}), "node2 runs the program 'serve'"),
    ],
)
def test_another_user_or_program_needs_the_key(node, words):
    assert words in find_reason_to_refuse(node, FIRST, has_key=False)
    assert find_reason_to_refuse(node, FIRST, has_key=True) == ""
