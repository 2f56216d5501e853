#!/usr/bin/env python3
"""Reports on the source's structure: call cycles between files, and lines of code.

    scripts/shape.py [DIR]   analyze the checkout in DIR (default: this one)

The analysis is textual, so it follows a call only if the callee is evident: a method of `self` or of
one of its fields, a method of a variable named after its type, or a function that is imported or
qualified by its type. It fails if server files form a call cycle.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(sys.argv[1] if len(sys.argv) > 1 else Path(__file__).parent.parent)
# Each of these is one tightly coupled component split across files. Don't add to this list.
EXEMPT = ("src/watch/", "src/store/apply")
COMMENT = {".rs": "//", ".js": "//", ".css": "/*", ".html": "<!--", ".sh": "#", ".py": "#"}
IMPL = re.compile(r"^impl(?:<.*?>)? (?:[\w:<>]+ for )?(?:Arc<)?(\w+).*?\{\n(.*?)^\}", re.M | re.S)
STRUCT = re.compile(r"^((?:#\[.*\n)*)(?:pub\S* )?struct (\w+)[^;{(]*\{\n((?s:.*?))^\}", re.M)
FIELD = re.compile(r"^    (?:pub\S* )?(\w+): (?:Arc<)?(\w*)", re.M)
FUNCTION = r"^%s(?:pub\S* )?(?:async )?fn (\w+)"


def code_of_files():
    """Yields each file's name and lines, excluding blank lines, comments, tests and generated code."""
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True)
    for name in listed.stdout.splitlines():
        comment = COMMENT.get(Path(name).suffix)
        if comment and not re.search(r"((^|/)(tests|generated|testing/upstream)|/testing)(/|\.rs$)", name):
            text = re.split(r"^#\[cfg\(.*test.*\n(?:pub\S* )?mod \w+ \{", (ROOT / name).read_text(), flags=re.M)[0]
            yield name, [line for line in text.splitlines() if line.strip() and not line.strip().startswith(comment)]


def module_of(name):
    """Returns the top-level module that contains a file. The MVCC crate counts as one, apart from its engine."""
    crate, path = name.split("src/", 1)
    top = path.split("/")[0]
    return crate if crate == "crates/mvcc/" and top != "engine" else (crate, top)


def calls(server):
    """Yields each file with the other files of its module whose functions it calls."""
    methods, fields, functions = {}, {}, {}
    for name, text in server.items():
        for owner, body in IMPL.findall(text):
            for method in re.findall(FUNCTION % "    ", body, re.M):
                methods.setdefault((owner, method), []).append(name)
        for _, owner, body in STRUCT.findall(text):
            fields.setdefault(owner, {}).update(FIELD.findall(body))
        for function in re.findall(FUNCTION % "", text, re.M):
            functions.setdefault(function, []).append(name)

    def nearest(name, files):
        """Resolves an ambiguous name to the definition with the closest path."""
        return max(files, key=lambda file: sum(a == b for a, b in zip(name[:-3].split("/"), file[:-3].split("/"))))

    for name, text in server.items():
        called = set()
        for owner, body in IMPL.findall(text) + [(None, text)]:
            for first, path, method in re.findall(r"(?<![\w.])(\w+)((?:\s*\.\w+)*)\s*\.(\w+)\(", body):
                receiver = owner if first == "self" else first.title()
                for field in re.findall(r"\w+", path):
                    receiver = fields.get(receiver, {}).get(field)
                if (receiver, method) in methods:
                    called.add(nearest(name, methods[receiver, method]))
        for owner, function in re.findall(r"\b([A-Z]\w*)::([a-z]\w*)\b", text):
            # Each section of the configuration constructs the error that its parent module defines.
            if (owner, function) in methods and owner != "ConfigError":
                called.add(nearest(name, methods[owner, function]))
        imports = " ".join(re.findall(r"^use (?:crate|super|self)::[^;]*", text, re.M))
        for module, function in re.findall(r"(?<![\w.:])(?:(\w+)::)?(\w+)\(", text):
            files = [file for file in functions.get(function, []) if not module or f"/{module}" in file]
            if files and (module or re.search(rf"\b{function}\b", imports)):
                called.add(nearest(name, files))
        # Across modules, tests/tidy.rs already enforces one-way imports.
        yield name, {other for other in called - {name} if module_of(other) == module_of(name)}


def cycles(called):
    """Returns the strongly connected components of the call graph that have more than one file."""
    reached = {}
    for name in called:
        seen, pending = set(), list(called[name])
        while pending:
            if (other := pending.pop()) not in seen:
                seen.add(other)
                pending += called[other]
        reached[name] = seen
    groups = {frozenset(other for other in seen if name in reached[other]) for name, seen in reached.items()}
    return sorted(sorted(group) for group in groups if len(group) > 1)


def main():
    code = dict(code_of_files())
    server = {name: "\n".join(lines) + "\n" for name, lines in code.items() if re.fullmatch(r"(crates/(bin|core|mvcc)/)?src/.*\.rs", name)}
    print(f"lines of code: {sum(map(len, code.values()))}, in the server: {sum(len(code[name]) for name in server)}")
    found = cycles(dict(calls(server)))
    print("call cycles:", *(f"\n  {len(cycle)} {' '.join(cycle)}" for cycle in found))
    if any(not name.startswith(EXEMPT) for cycle in found for name in cycle):
        sys.exit(f"files outside {', '.join(EXEMPT)} must not form a call cycle")


main()
