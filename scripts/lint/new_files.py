"""Prints the kind and the path of each source file that exempt.txt does not list, each followed by a NUL.

Run it in the repository's root. It fails if the list is out of date, or has gained a file.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

EXEMPT = Path("scripts/lint/exempt.txt")

EXTENSIONS = {
    "shell": (".sh", ".bash"),
    "python": (".py", ".pyi"),
    "javascript": (".js", ".mjs", ".cjs", ".jsx"),
    "typescript": (".ts", ".mts", ".cts", ".tsx"),
}
INTERPRETERS = {"shell": rb"(ba|da|k)?sh", "python": rb"python[0-9.]*", "javascript": rb"node(js)?"}
# The directories in testing/ that the main workspace's Clippy does not reach. Each is a kind of its own.
WORKSPACES = ("simulation", "fuzz")


def git(*arguments: str) -> list[str]:
    """Runs Git, and returns the NUL-terminated paths that it prints."""
    return os.fsdecode(subprocess.check_output(["git", *arguments])).split("\0")[:-1]


def list_files() -> list[Path]:
    """Lists the regular files that are tracked, or could be."""
    command = ("ls-files", "-z", "--cached", "--others", "--exclude-standard")
    if Path(".git").exists():
        names = git(*command)
    else:
        # A source archive has no repository, and Git needs one to apply .gitignore.
        with tempfile.TemporaryDirectory() as empty:
            git("init", "--quiet", "--bare", empty)
            names = git(f"--git-dir={empty}", "--work-tree=.", *command)
    return sorted(path for path in set(map(Path, names)) if path.is_file() and not path.is_symlink())


def classify(path: Path) -> str | None:
    """Returns a file's language or, for Rust, its workspace. Returns None if no check applies."""
    if path.suffix == ".rs":
        return next((name for name in WORKSPACES if path.is_relative_to(f"testing/{name}")), None)

    for language, extensions in EXTENSIONS.items():
        if path.suffix in extensions:
            return language

    with path.open("rb") as file:
        first_line = file.readline(256)
    for language, interpreter in INTERPRETERS.items():
        if re.match(rb"#!(.*[/ ])?" + interpreter + rb"(\s|$)", first_line):
            return language
    return None


def list_commit(commit: str) -> list[str] | None:
    """Lists the files of a commit. Returns None if it is missing, as in a shallow clone or a source archive."""
    if subprocess.run(["git", "cat-file", "-e", commit], stderr=subprocess.DEVNULL).returncode != 0:
        return None
    return git("ls-tree", "-r", "-z", "--name-only", commit)


def read_exempt() -> set[Path]:
    """Returns the current paths of the exempt files. Exits if the list is wrong."""
    commit, *entries = (line for line in EXEMPT.read_text().splitlines() if line and not line.startswith("#"))
    moves = [(entry.partition(" -> ")[0], entry.rpartition(" -> ")[2]) for entry in entries]

    problems = [
        f"{current} does not exist. If it has moved, change its line to `{original} -> NEW_PATH`."
        " If it was deleted, remove its line."
        for original, current in moves
        if not Path(current).is_file()
    ]

    # A copy is a new file, so each original exempts only one path.
    originals = Counter(original for original, _ in moves)
    problems += [f"{name} is listed more than once. Keep one line." for name, count in originals.items() if count > 1]

    if (old_files := list_commit(commit)) is not None:
        problems += [
            f"{name} is not in commit {commit[:8]}, so it cannot be exempt. Remove its line, or, if the file has"
            f" moved, write `OLD_PATH -> {name}`."
            for name in originals
            if name not in old_files
        ]

    if problems:
        sys.exit("\n".join(f"{EXEMPT}: {problem}" for problem in problems))
    return {Path(current) for _, current in moves}


def main() -> None:
    exempt = read_exempt()
    for path in list_files():
        if path not in exempt and (kind := classify(path)):
            print(kind, path, sep="\0", end="\0")


if __name__ == "__main__":
    main()
