#!/usr/bin/env python3
"""Runs the parts of a release's tests that have not passed yet, and keeps their results in the test record.

    scripts/qualify.py BINARY PARTS [PART...]   what `./test.sh release BINARY [PART...]` runs; PARTS lists all parts
    scripts/qualify.py --sources                print the hash of the sources that the server is built from

The table in docs/releases/VERSION-tests.md is the only state, so a run can continue on another machine. The output
of each part goes to target/release-tests.

A part that runs again keeps its earlier seed. Parts that are named after BINARY run alone, even if they have passed.
The exit code is 0 once every part has passed or was skipped, and the record gives the reason for each skip. A failure
stands if the next run skips the part, or the test that failed.

A release binary from other sources is rejected, because the build writes their hash into it. The results of any other
binary are marked as unverified, and do not count for a release.
"""

import dataclasses
import datetime
import hashlib
import os
import pathlib
import random
import re
import signal
import subprocess
import sys
import tomllib

ROOT = pathlib.Path(__file__).resolve().parent.parent
LOGS = ROOT / "target/release-tests"
BEGIN, END = "<!-- begin: written by `./test.sh release` -->\n", "<!-- end -->\n"

SOURCES = ["Cargo.toml", "Cargo.lock", ".cargo/*", "scripts/lib.sh", "scripts/rocksdb.sh", "packaging/pgo.sh",
           "benches/train.sh", "src/**/*", "crates/**/*", "console/**/*"]
# The files among those that only tests and readers use, and the tests at the end of a module.
NOT_COMPILED = re.compile(r"/(tests|testing|examples|fixtures)(/|\.rs$)|simulat(ed|ion)\.rs$|\.md$|/\.[^/]*$|~$")
INLINE_TESTS = re.compile(rb"\n?^#\[cfg\(test\)\]\n(pub[^\n]* )?mod tests \{\n.*?^\}\n", re.MULTILINE | re.DOTALL)

# The parts that draw their input from RANDOM_SEED.
SEEDED = {"torture", "random", "etcd", "seeds", "faults", "fuzz", "soak", "other-etcds"}
# What the record adds up from a part's output.
COUNTED = {
    "Rust tests": r"^test result: \w+\. (\d+) passed",
    "seeds": r"^(\d+) seeds from \d+ in ",
    "operations": r"^seed \d+: (\d+) operations",
    "inputs": r"^stat::number_of_executed_units: (\d+)",
    "writes": r"\bwrites: (\d+)$",
}
PARTLY_SKIPPED = "Passed, with skips"


@dataclasses.dataclass
class Row:
    part: str
    result: str = "Not run"
    failures: str = "0"
    seed: str = ""
    counts: str = ""
    sources: str = ""
    date: str = ""


def hash_sources():
    digest = hashlib.sha256()
    names = {path.relative_to(ROOT).as_posix() for pattern in SOURCES for path in ROOT.glob(pattern) if path.is_file()}
    for name in sorted(name for name in names if not NOT_COMPILED.search(name)):
        content = INLINE_TESTS.sub(b"", (ROOT / name).read_bytes())
        digest.update(f"{name} {len(content)}\n".encode() + content)
    return digest.hexdigest()[:12]


def sources_of(binary):
    """Returns the hash that a binary's results belong to. packaging/pgo.sh writes it into the binary."""
    if not os.access(binary, os.X_OK) or not binary.is_file():
        sys.exit(f"error: {binary} is not an executable; build one with packaging/release.sh")
    sources = hash_sources()
    stamp = re.search(rb"kvorum-sources=([0-9a-f]{12})", binary.read_bytes())
    if not stamp:
        print(f"warning: {binary} is not from packaging/release.sh, so no release can use its results", flush=True)
        return f"{sources} unverified"
    if stamp[1].decode() != sources:
        sys.exit(f"error: {binary} was built from the sources {stamp[1].decode()}, not from {sources}; rebuild it")
    return sources


def read_rows(record, parts, sources):
    """Returns a row for each part. A result from other sources is dropped, but its seed and its failures are kept."""
    text = record.read_text() if record.exists() else ""
    if BEGIN not in text or END not in text:
        sys.exit(f"error: {record} needs these two lines, between which the results go:\n{BEGIN}{END}")
    lines = text.partition(BEGIN)[2].partition(END)[0].splitlines()
    known = [Row(*(cell.strip(" `") for cell in line.split("|")[1:-1])) for line in lines if line.startswith("| `")]

    rows = {part: Row(part, seed=str(random.randrange(1000, 1 << 30)) if part in SEEDED else "") for part in parts}
    for row in known:
        if row.part in rows:
            rows[row.part] = row if row.sources == sources else Row(row.part, failures=row.failures, seed=row.seed)
    return list(rows.values())


def totals(rows):
    results = [row.result for row in rows]
    partly = results.count(PARTLY_SKIPPED)
    passed = f"{results.count('Passed') + partly} passed" + (f" ({partly} with skips)" if partly else "")
    return (f"Of {len(rows)} parts, {passed}, {results.count('Failed')} failed, "
            f"{results.count('Skipped')} were skipped and {results.count('Not run')} have yet to run.")


def write_rows(record, rows):
    lines = ["", f"**{totals(rows)}**", "", "| Part | Result | Failures | Seed | Counts | Sources | Date |",
             "| --- | --- | ---: | ---: | --- | --- | --- |"]
    for row in rows:
        cells = dataclasses.replace(row, part=f"`{row.part}`", sources=row.sources and f"`{row.sources}`")
        lines.append(f"| {' | '.join(dataclasses.astuple(cells))} |")

    # Replace the file atomically, so that an interruption cannot lose the results.
    before, _, rest = record.read_text().partition(BEGIN)
    staged = record.with_suffix(".new")
    staged.write_text(before + BEGIN + "\n".join(lines) + "\n\n" + END + rest.partition(END)[2])
    staged.replace(record)


def run_part(row, binary):
    """Returns a part's exit code and output. An interruption stops the part, and counts as no failure."""
    command, settings = ["./test.sh", row.part], {"RELEASE_BINARY": str(binary), "RANDOM_SEED": row.seed}
    if row.part == "ci":
        command, settings = [".ci/run"], {"RELEASE_BINARY": "", "OTHER_ETCDS": "", "TEST_SEED": ""}
    log = LOGS / f"{row.part}.log"
    with log.open("w") as output:
        environment = os.environ | settings | {"VERBOSE": "1"}
        process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=subprocess.STDOUT)
        try:
            process.wait()
        finally:
            process.terminate()
            process.wait()
    return process.returncode, log.read_text(errors="replace")


def judge(code, output):
    """Returns the result and the counts, from the summary that test.sh prints last."""
    summary = output.rpartition("\nThis took ")[2]
    steps = re.search(r"^(\d+) passed, (\d+) failed, (\d+) skipped\n\Z", summary, re.MULTILINE)
    if not steps:
        return "Failed", f"exited with {code} before its summary"

    counts = [steps[0].strip()]
    for unit, pattern in COUNTED.items():
        if total := sum(map(int, re.findall(pattern, output, re.MULTILINE))):
            counts.append(f"{total:,} {unit}")
    counts += [f"etcd {version}" for version in sorted(set(re.findall(r"^etcd Version: (\S+)$", output, re.MULTILINE)))]
    counts += [f"{kind.lower()}: {name}" for kind, name in re.findall(r"^(FAILED|SKIPPED)  (.*)", summary, re.MULTILINE)]

    # The text is committed, as a cell of a table.
    text = "; ".join(counts).replace("|", "/").replace("`", "'")
    text = re.sub(rf"(?<!\S){re.escape(str(pathlib.Path.home()))}/", "~/", text.replace(f"{ROOT}/", ""))

    if code != 0:
        return "Failed", text
    if steps[1] == "0":
        return "Skipped", text
    return "Passed" if steps[3] == "0" else PARTLY_SKIPPED, text


def hides_earlier_result(row, result, counts):
    """Returns whether a run tested too little to replace a row: it skipped everything, or a test that had failed."""
    if result == "Skipped":
        return row.result not in ("Skipped", "Not run")
    skipped_tests = re.findall(r"; skipped: ([^:]+): ", counts)
    failed_tests = re.findall(r"; failed: ([^;]+)", row.counts)
    return result == PARTLY_SKIPPED and any(skipped in failed for skipped in skipped_tests for failed in failed_tests)


def main(binary, all_parts, *selected):
    parts, binary = all_parts.split(), pathlib.Path(binary).resolve()
    if unknown := set(selected) - set(parts):
        sys.exit(f"error: unknown parts: {' '.join(sorted(unknown))}; a release has these: {all_parts}")
    sources = sources_of(binary)
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    record = ROOT / f"docs/releases/{version}-tests.md"
    rows = read_rows(record, parts, sources)
    write_rows(record, rows)
    LOGS.mkdir(parents=True, exist_ok=True)

    for row in rows:
        is_due = row.part in selected if selected else not row.result.startswith("Passed")
        if not is_due:
            continue
        print(f"start    {row.part}; the output is in {LOGS / row.part}.log", flush=True)
        result, counts = judge(*run_part(row, binary))
        if hides_earlier_result(row, result, counts):
            print(f"skipped  {row.part}, so its earlier result stands: {counts}", flush=True)
            continue

        row.result, row.counts = result, counts
        row.failures = str(int(row.failures) + (row.result == "Failed"))
        row.sources, row.date = sources, datetime.date.today().isoformat()
        write_rows(record, rows)
        print(f"{row.result.lower():8} {row.part}: {row.counts}", flush=True)

    print(f"\n{totals(rows)} See {record}.")
    return any(row.result in ("Failed", "Not run") for row in rows)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, lambda *_: sys.exit(130))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if sys.argv[1:] == ["--sources"]:
        print(hash_sources())
    else:
        sys.exit(main(*sys.argv[1:]) if len(sys.argv) >= 3 else __doc__)
