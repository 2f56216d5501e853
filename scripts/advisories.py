#!/usr/bin/env python3
"""Compares the locked versions of all dependencies with a dated copy of RustSec's security advisories.

    scripts/advisories.py renew [REPOSITORY]   makes the copy anew; this alone needs the network
    scripts/advisories.py age                  warns if the copy is old; fails if there is none
    scripts/advisories.py check [MANIFEST...]  fails on an advisory for a locked version

The copy is advisories.jsonl, or the file that ADVISORIES names. Its first line has the date and the commit of
the database, and each further one the facts of an advisory. cargo-deny compares; CARGO_DENY may name it.
"""

import datetime
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import tomllib

ROOT = pathlib.Path(__file__).resolve().parent.parent
COPY = pathlib.Path(os.environ.get("ADVISORIES", ROOT / "advisories.jsonl"))
DATABASE = "https://github.com/RustSec/advisory-db"
# The folder in which cargo-deny looks for that one.
FOLDER = "advisory-db-3157b0e258782691"
MANIFESTS = [ROOT / folder / "Cargo.toml" for folder in (".", "proof/fuzz", "proof/simulation")]
OLDEST_DAYS = 30
RENEW = "run `scripts/advisories.py renew` where there is a network"


def renew(repository=DATABASE):
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["git", "clone", "--quiet", "--depth=1", repository, folder], check=True)
        head = subprocess.check_output(["git", "-C", folder, "log", "-1", "--format=%cs %H"], text=True)
        lines = [dict(zip(("date", "commit"), head.split()))]
        for path in sorted(pathlib.Path(folder).glob("crates/*/RUSTSEC-*.md")):
            told = tomllib.loads(path.read_text().removeprefix("```toml").split("\n```")[0])
            facts = told["advisory"] | told["versions"]
            if "withdrawn" not in facts:
                kept = ("id", "package", "informational", "patched", "unaffected")
                lines.append({name: facts[name] for name in kept if facts.get(name)})
    if len(lines) == 1:
        sys.exit(f"{repository} has no advisories, and the copy stays as it is; name RustSec's database")
    COPY.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


def read():
    if not COPY.exists():
        sys.exit(f"there is no copy of the security advisories at {COPY}, so nothing is compared; {RENEW}")
    head, *advisories = map(json.loads, COPY.read_text().splitlines())
    return datetime.date.fromisoformat(head["date"]), advisories


def age():
    date, _ = read()
    if (days := (datetime.date.today() - date).days) > OLDEST_DAYS:
        print(f"warning: the security advisories are of {date}, {days} days old; {RENEW}", file=sys.stderr)


def check(*manifests):
    date, advisories = read()
    with tempfile.TemporaryDirectory() as folder:
        database, config = pathlib.Path(folder, FOLDER), pathlib.Path(folder, "deny.toml")
        for facts in advisories:
            versions = {name: facts.pop(name, []) for name in ("patched", "unaffected")}
            facts |= {"date": str(date), "url": f"https://rustsec.org/advisories/{facts['id']}"}
            path = database / "crates" / facts["package"] / f"{facts['id']}.md"
            path.parent.mkdir(parents=True, exist_ok=True)
            text = table("advisory", facts) + table("versions", versions)
            path.write_text(f"```toml\n{text}```\n\n# {facts['id']}\n\nSee {facts['url']}.\n")
        # cargo-deny takes this file's time for the age, and would fail where `age` warns.
        (database / ".git").mkdir()
        (database / ".git/FETCH_HEAD").touch()
        rules = tomllib.loads((ROOT / "deny.toml").read_text())["advisories"]
        config.write_text(table("advisories", rules | {"db-path": folder}))
        deny = [os.environ.get("CARGO_DENY", "cargo-deny"), "--frozen", "--workspace", "--all-features"]
        failed = False
        for manifest in manifests or MANIFESTS:
            subprocess.run(["cargo", "fetch", "--quiet", "--locked", "--manifest-path", manifest], check=True)
            command = [*deny, "--manifest-path", manifest, "--config", config, "check", "advisories"]
            failed |= subprocess.run(command, check=False).returncode != 0
    sys.exit(failed)


def table(name, values):
    """A table of TOML, which writes texts and lists of them as JSON does."""
    return f"[{name}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()) + "\n"


if __name__ == "__main__":
    commands = {"renew": renew, "age": age, "check": check}
    if len(sys.argv) < 2 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    commands[sys.argv[1]](*sys.argv[2:])
