"""An engine's ranks copy their slices from pinned memory. The checks are in the program."""

from pathlib import Path

from tests.support.gpus import standin_env

PROGRAM = Path(__file__).parent / "standin_programs" / "engine_ranks.py"


def test_ranks_copy_slices_from_pinned_memory_until_it_is_released(shell):
    variables = " ".join(f"{name}='{value}'" for name, value in standin_env(2).items())
    output = shell(f"{variables} peer-runtime launch --nproc-per-node 1 {PROGRAM}")
    assert "all checks have passed" in output
    assert "Traceback" not in output
    assert output.count("it reloads layerwise") == 1
