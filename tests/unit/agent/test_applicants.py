"""Which nodes the first node lets into its job."""

import pytest
from msgspec.structs import replace

from runtime.agent.applicants import Applicant, derive_program_name, find_reason_to_refuse
from runtime.job import Entry

FIRST = Applicant("node1", {"default": "train"})
NODE = replace(FIRST, host="node2", has_default_key=True)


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
        replace(NODE, programs={}),
        replace(NODE, programs={"default": "serve"}, job_id="j"),
    ],
)
def test_a_node_that_means_the_job_is_let_in(node):
    assert find_reason_to_refuse(node, FIRST) == ""


@pytest.mark.parametrize("role", ["default", "server"])
def test_another_program_needs_a_key_that_is_not_the_default(role):
    node = replace(NODE, programs={role: "serve"})
    assert "node2 runs the program 'serve'" in find_reason_to_refuse(node, FIRST)
    assert find_reason_to_refuse(replace(node, has_default_key=False), FIRST) == ""
