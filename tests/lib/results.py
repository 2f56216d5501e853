"""Records results for test.sh, as `report` in lib.sh and `skip_all` in scripts/lib.sh do."""

import os, sys, time  # noqa: E401


def append(variable, *fields):
    with open(os.environ.get(variable) or os.devnull, "a") as file:
        print(*fields, sep="\t", file=file)


def record(result, started, name):
    """Records the result of a part that started at a monotonic time. Returns a line that describes it."""
    seconds = round(time.monotonic() - started)
    append("PART_RESULTS", result, seconds, name)
    return f"{result:6} {seconds:4}s  {name}"


def skip_all(test, reason):
    print(f"skipped {test}: {reason}")
    append("SKIPPED_TESTS", f"{test}: {reason}")
    sys.exit(77)
