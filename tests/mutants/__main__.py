"""Draw random mistakes in files or folders of the package, and list those that the tests miss.

Run `python -m tests.mutants SEED queues/owner.py control/commits`. Each mutant is written to a
scratch copy of the repository, where the unit tests of its module are run. Only a mutant that
passes those meets the wider tests. The same seed draws the same mutants from the same sources.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from tests.mutants.drawing import Mutant, draw_mutants, list_modules
from tests.mutants.trying import ScratchCopy, find_nearest_tests, find_package_tests


def main() -> None:
    """Try the mutants that the command line asks for, and print what becomes of each."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("sources", nargs="+", help="files or folders in runtime/, such as weights")
    parser.add_argument("--count", type=int, default=20, help="mutants of all sources together")
    parser.add_argument("--only", type=int, nargs="+", help="try only those with these numbers")
    parser.add_argument(
        "--wider",
        type=Path,
        nargs="*",
        help="the tests for survivors, such as tests/unit/queues (default: the package's folder)",
    )
    parser.add_argument("--list", action="store_true", help="print the mutants and run nothing")
    options = parser.parse_args()

    modules = []
    for name in options.sources:
        found = list_modules(name)
        if not found:
            parser.error(f"runtime/{name} holds no modules; write datasets or queues/owner.py")
        modules += found
    drawn = draw_mutants(modules, options.seed, options.count)
    chosen = {
        number: mutant
        for number, mutant in enumerate(drawn, 1)
        if options.only is None or number in options.only
    }
    if not chosen:
        parser.error(f"no mutant is left to try, of the {len(drawn)} that were drawn")
    if options.list:
        for number, mutant in chosen.items():
            print(number, mutant.describe())
        return
    with tempfile.TemporaryDirectory(prefix="mutants-") as folder:
        try_mutants(ScratchCopy(Path(folder)), chosen, options.wider)


def list_stages(mutant: Mutant, wider: list[Path] | None) -> list[list[Path]]:
    """Return the runs of pytest that a mutant meets, with the cheaper one first."""
    nearest = find_nearest_tests(mutant.path)
    if wider is None:
        wider = [find_package_tests(mutant.path)]
    others = [path for path in wider if path != nearest]
    return [[nearest], others] if others else [[nearest]]


def try_mutants(copy: ScratchCopy, mutants: dict[int, Mutant], wider: list[Path] | None) -> None:
    """Run the tests with each of the numbered `mutants`, and print which survive."""
    # A test that fails anyway would seem to catch every mutant.
    all_tests = set()
    for mutant in mutants.values():
        all_tests.update(*list_stages(mutant, wider))
    if not copy.passes(sorted(all_tests)):
        sys.exit(f"{copy.read_output()}The tests fail without a mutant.")

    survivors = []
    for number, mutant in mutants.items():
        is_caught = any(copy.catches(mutant, tests) for tests in list_stages(mutant, wider))
        print(number, "caught" if is_caught else "SURVIVED", mutant.describe(), flush=True)
        if is_caught:
            print("   ", copy.describe_failure(), flush=True)
        else:
            survivors.append(number)
    caught_count = len(mutants) - len(survivors)
    print(f"Caught {caught_count} of {len(mutants)}. The survivors are {survivors}.")


if __name__ == "__main__":
    main()
