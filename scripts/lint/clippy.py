"""Applies the main workspace's lints to some files of another workspace.

    clippy.py levels MANIFEST  print the manifest's workspace lints as compiler options, one per line
    clippy.py report FILE...   read Cargo's JSON messages, and fail if one is about these files

Run `report` in the root of the workspace, to which Cargo's paths are relative.
"""

import json
import sys
import tomllib
from pathlib import Path


def print_levels(manifest: Path) -> None:
    options = []
    for tool, lints in tomllib.loads(manifest.read_text())["workspace"]["lints"].items():
        prefix = "" if tool == "rust" else f"{tool}::"
        for name, value in lints.items():
            setting = {"level": value} if isinstance(value, str) else value
            options.append((setting.get("priority", 0), f"--{setting['level']}={prefix}{name}"))

    # Later options override earlier ones.
    for _, option in sorted(options):
        print(option)


def report(files: set[Path]) -> None:
    # A set, because a file that is also compiled with its tests yields each message twice.
    findings = set()
    for record in map(json.loads, sys.stdin):
        if record["reason"] != "compiler-message":
            continue
        message = record["message"]
        places = {Path(span["file_name"]).resolve() for span in message["spans"] if span["is_primary"]}

        # Lints are capped at warnings. An error means that the code does not compile, and so was not checked.
        if places & files or message["level"] == "error":
            findings.add(message["rendered"])

    if findings:
        sys.exit("".join(sorted(findings)))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["levels", manifest]:
            print_levels(Path(manifest))
        case ["report", *names]:
            report({Path(name).resolve() for name in names})
        case _:
            sys.exit(__doc__)
