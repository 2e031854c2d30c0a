"""Resume, export and send tiny models, and compare with their own libraries, bit for bit.

Each subject prints a line of JSON with the verdict of each check, and stderr gets the faults and
a table of counts. The exit code is 1 after a loud or silent fault, or wrong warnings.
"""

import argparse
import gc
import json
import sys
import tempfile
import time
import warnings
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch

from tests.sweep import groups
from tests.sweep.checks import join_job
from tests.sweep.exports import find_change_in_files
from tests.sweep.trained import train_subject
from tests.sweep.verdicts import (
    FAULTS,
    NO_ORACLE,
    VERDICTS,
    VerdictError,
    describe_error,
    judge,
    read_verdict,
)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.sweep", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        default=list(groups.GROUPS),
        help=f"ci, a group ({', '.join(groups.GROUPS)}), or a subject such as "
        "transformers:mixtral; default: all groups",
    )
    parser.add_argument(
        "--checks",
        nargs="+",
        choices=groups.CHECK_NAMES,
        default=groups.CHECK_NAMES,
        help="default: all",
    )
    parser.add_argument(
        "--output",
        type=argparse.FileType("w"),
        default=sys.stdout,
        help="a file for the lines of JSON; default: stdout",
    )
    options = parser.parse_args()
    try:
        options.names = groups.expand_names(options.names)
    except LookupError as error:
        parser.error(str(error))
    return options


def main() -> int:
    warnings.simplefilter("ignore")  # The libraries have many remarks.
    torch.set_num_threads(1)
    options = parse_options()
    join_job()
    counts_by_check = defaultdict(Counter)
    for name in options.names:
        # Each collection would otherwise look through all that the libraries have imported.
        gc.freeze()
        report = run_checks(name, options.checks)
        gc.collect()
        print(json.dumps(report), file=options.output, flush=True)
        for check_name, result in report["results"].items():
            verdict = read_verdict(result)
            counts_by_check[check_name][verdict] += 1
            if verdict in FAULTS:
                print(f"{name}, {check_name}: {result}", file=sys.stderr)

    print_counts(counts_by_check)
    has_fault = any(counts[fault] for counts in counts_by_check.values() for fault in FAULTS)
    return 1 if has_fault else 0


def run_checks(name: str, check_names: list[str]) -> dict[str, Any]:
    """Build and train a subject, and return the report of its checks."""
    start = time.process_time()
    with tempfile.TemporaryDirectory() as folder:
        try:
            trained = train_subject(groups.make_subject(name), Path(folder))
        except Exception as error:
            return {"subject": name, "results": {"build": f"{NO_ORACLE}: {describe_error(error)}"}}
        checks = groups.find_group(name).checks
        results = {
            key: judge(partial(checks[key], trained)) for key in checks if key in check_names
        }
        report = {"subject": name, "results": results}
        if "export_config" in results:
            # The results have told already if `save_pretrained` fails.
            with suppress(VerdictError):
                report["change_in_files"] = find_change_in_files(trained)
    report["has_forward_pass"] = trained.subject.forward is not None
    report["cpu_seconds"] = round(time.process_time() - start, 2)
    return report


def print_counts(counts_by_check: dict[str, Counter[str]]) -> None:
    rows = [["check", *VERDICTS]]
    for check_name, counts in counts_by_check.items():
        rows.append([check_name, *(counts[verdict] for verdict in VERDICTS)])
    for label, *cells in rows:
        print(f"{label:24}", *(f"{cell:>14}" for cell in cells), file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
