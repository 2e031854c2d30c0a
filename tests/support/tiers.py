"""With `pytest -p tests.support.tiers --tier fast`, leave out the tests of `tests/slow_tier.txt`.

`--tier slow` runs only those tests.
"""

from pathlib import Path

SLOW_TIER = Path(__file__).parents[1] / "slow_tier.txt"


def pytest_addoption(parser):
    parser.addoption("--tier", choices=["fast", "slow", "all"], default="all")


def pytest_collection_modifyitems(config, items):
    tier = config.getoption("tier")
    if tier == "all":
        return
    slow_names = set(read_slow_tier())
    tests_by_tier = {"fast": [], "slow": []}
    for test in items:
        file, _, _ = test.nodeid.partition("::")
        function, _, _ = test.nodeid.partition("[")
        is_slow = not slow_names.isdisjoint({file, function, test.nodeid})
        tests_by_tier["slow" if is_slow else "fast"].append(test)
    items[:] = tests_by_tier.pop(tier)
    [others] = tests_by_tier.values()
    config.hook.pytest_deselected(items=others)


def read_slow_tier():
    """Return the files, functions and single cases of the slow tier, by pytest's names."""
    lines = SLOW_TIER.read_text().splitlines()
    rows = [line.split(maxsplit=1) for line in lines if line and not line.startswith("#")]
    return [name for _seconds, name in rows]
