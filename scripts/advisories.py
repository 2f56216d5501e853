#!/usr/bin/env python3
"""Checks the locked dependency versions against an offline copy of the RustSec advisory database.

    scripts/advisories.py renew [REPOSITORY]   update the copy (the only command that needs the network)
    scripts/advisories.py age                  warn if the copy is stale; fail if it is missing
    scripts/advisories.py check [MANIFEST...]  fail if an advisory affects a locked version

The copy is advisories.jsonl, or the file named by ADVISORIES. Its first line holds the date and commit of the
database, and each later line one advisory. cargo-deny does the matching.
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
# The directory name under which cargo-deny expects that database.
DATABASE_DIR = "advisory-db-3157b0e258782691"
MANIFESTS = [ROOT / directory / "Cargo.toml" for directory in (".", "testing/fuzz", "testing/simulation")]
MAX_AGE_DAYS = 30
RENEW_HINT = "run `scripts/advisories.py renew` on a machine with network access"


def renew(repository=DATABASE):
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["git", "clone", "--quiet", "--depth=1", repository, directory], check=True)
        head = subprocess.check_output(["git", "-C", directory, "log", "-1", "--format=%cs %H"], text=True)
        lines = [dict(zip(("date", "commit"), head.split()))]
        for path in sorted(pathlib.Path(directory).glob("crates/*/RUSTSEC-*.md")):
            parsed = tomllib.loads(path.read_text().removeprefix("```toml").split("\n```")[0])
            fields = parsed["advisory"] | parsed["versions"]
            if "withdrawn" not in fields:
                kept = ("id", "package", "informational", "patched", "unaffected")
                lines.append({name: fields[name] for name in kept if fields.get(name)})
    if len(lines) == 1:
        sys.exit(f"{repository} has no advisories, so the copy was not updated; pass the RustSec database")
    COPY.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


def read():
    if not COPY.exists():
        sys.exit(f"there is no copy of the security advisories at {COPY}, so nothing was checked; {RENEW_HINT}")
    head, *advisories = map(json.loads, COPY.read_text().splitlines())
    return datetime.date.fromisoformat(head["date"]), advisories


def age():
    date, _ = read()
    if (days := (datetime.date.today() - date).days) > MAX_AGE_DAYS:
        print(f"warning: the security advisories are {days} days old ({date}); {RENEW_HINT}", file=sys.stderr)


def check(*manifests):
    date, advisories = read()
    with tempfile.TemporaryDirectory() as directory:
        database, config = pathlib.Path(directory, DATABASE_DIR), pathlib.Path(directory, "deny.toml")
        for fields in advisories:
            versions = {name: fields.pop(name, []) for name in ("patched", "unaffected")}
            fields |= {"date": str(date), "url": f"https://rustsec.org/advisories/{fields['id']}"}
            path = database / "crates" / fields["package"] / f"{fields['id']}.md"
            path.parent.mkdir(parents=True, exist_ok=True)
            text = table("advisory", fields) + table("versions", versions)
            path.write_text(f"```toml\n{text}```\n\n# {fields['id']}\n\nSee {fields['url']}.\n")
        # cargo-deny derives the database's age from this file's mtime, and would fail where `age` only warns.
        (database / ".git").mkdir()
        (database / ".git/FETCH_HEAD").touch()
        rules = tomllib.loads((ROOT / "deny.toml").read_text())["advisories"]
        config.write_text(table("advisories", rules | {"db-path": directory}))
        deny = [ROOT / "scripts/cargo-deny.sh", "--frozen", "--workspace", "--all-features"]
        failed = False
        for manifest in manifests or MANIFESTS:
            subprocess.run(["cargo", "fetch", "--quiet", "--locked", "--manifest-path", manifest], check=True)
            command = [*deny, "--manifest-path", manifest, "--config", config, "check", "advisories"]
            failed |= subprocess.run(command, check=False).returncode != 0
    sys.exit(failed)


def table(name, values):
    """Formats a TOML table. Strings and lists of strings have the same syntax as in JSON."""
    return f"[{name}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()) + "\n"


if __name__ == "__main__":
    commands = {"renew": renew, "age": age, "check": check}
    if len(sys.argv) < 2 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    commands[sys.argv[1]](*sys.argv[2:])
