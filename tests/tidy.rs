//! Source checks that run as ordinary tests: module layering, where external crates may be used, leftover
//! markers, file length, Markdown line width and links.
//!
//! The source is scanned as text. That suffices for `crate::` paths and crate names, and needs no compiler.

#[path = "tidy/links.rs"]
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Base modules: any module may import them, and they import only each other.
const BASE_MODULES: [&str; 6] = ["admission", "deadline", "exit", "raft_types", "simulation", "tasks"];

/// The MVCC crate and its engine, to which the layers apply as if they were modules.
const STORAGE_LAYERS: [&str; 2] = ["mvcc", "engine"];

/// Wiring modules: they may import anything, and nothing imports them.
const WIRING: [&str; 2] = ["lib", "node"];

/// What each remaining module may import besides the base modules. A row never imports a row above it, which
/// `layers_only_import_downwards` enforces.
const LAYERS: [(&str, &[&str]); 17] = [
    ("network", &["service", "watch"]),
    ("etcd_api", &["service", "watch"]),
    (
        "service",
        &[
            "maintenance",
            "integrity",
            "backups",
            "leases",
            "members",
            "consensus",
            "context",
            "openraft_network",
            "watch",
            "store",
            "mvcc",
        ],
    ),
    (
        "maintenance",
        &[
            "integrity",
            "backups",
            "members",
            "consensus",
            "context",
            "watch",
            "openraft_network",
            "store",
            "mvcc",
        ],
    ),
    (
        "integrity",
        &["backups", "members", "consensus", "context", "watch", "openraft_network", "store", "mvcc"],
    ),
    ("takeover", &["recovery", "backups", "members", "context", "openraft_network", "store", "mvcc"]),
    ("recovery", &["backups", "members", "openraft_network", "store", "mvcc", "engine"]),
    ("backups", &["members", "consensus", "context", "store", "mvcc", "engine"]),
    ("leases", &["consensus", "context", "openraft_network", "store"]),
    ("members", &["consensus", "context", "openraft_network", "store"]),
    ("consensus", &["context", "openraft_network", "store"]),
    ("context", &["openraft_network", "store", "mvcc"]),
    ("openraft_network", &[]),
    ("watch", &["store", "mvcc"]),
    ("store", &["mvcc", "engine"]),
    ("mvcc", &["engine"]),
    ("engine", &[]),
];

/// Allowed exceptions to the table, each with its reason.
const EXCEPTIONS: [(&str, &str, &str); 8] = [
    ("src/simulation.rs", "mvcc", "the store is given the function that spawns its task"),
    ("src/admission/point_reads.rs", "mvcc", "it restricts a read to the caches"),
    (
        "src/admission/scan_limiter.rs",
        "mvcc",
        "a permit for a scan comes with the budget that the scan is charged to",
    ),
    (
        "src/simulation.rs",
        "openraft_network",
        "the simulation receives the requests that would otherwise go over the network",
    ),
    (
        "src/network/",
        "mvcc",
        "responses contain records and pages; the types are plain data, and requests go through service",
    ),
    (
        "src/etcd_api/",
        "mvcc",
        "streamed ranges are fetched as pages; the type is plain data, and requests go through service",
    ),
    ("src/network/raft.rs", "openraft_network", "responses to peers use the sender's encoding"),
    ("src/openraft_network/", "store", "messages carry log entries and snapshots in their storage format"),
];

/// The path prefixes in which each external crate may be used.
const CRATES: [(&str, &[&str]); 10] = [
    ("rocksdb", &["crates/mvcc/src/engine/", "src/store/log/"]),
    ("actix_http", &["src/network/"]),
    ("actix_server", &["src/network/"]),
    ("actix_service", &["src/network/"]),
    ("actix_web", &["src/network/"]),
    ("tonic", &["src/etcd_api/", "crates/core/src/grpc_status/"]),
    (
        "kvorum_archive",
        &["crates/config/src/archive.rs", "src/backups/", "src/store/replay/", "src/recovery/"],
    ),
    ("kvorum_etcd_proto", &["src/etcd_api/"]),
    (
        "kvorum_tls",
        &[
            "src/node/tls.rs",
            "src/admission/sockets.rs",
            "src/network/",
            "src/etcd_api/",
            "src/openraft_network/http_client.rs",
            "src/openraft_network/http_client/",
        ],
    ),
    (
        "openraft",
        &[
            "src/store/",
            "src/recovery/",
            "src/openraft_network/",
            "src/service/",
            "src/maintenance/",
            "src/integrity/",
            "src/backups/",
            "src/leases/",
            "src/members/",
            "src/consensus/",
            "src/context.rs",
            "src/network/raft.rs",
            "src/raft_types.rs",
            "src/lib.rs",
            "src/node/mod.rs",
            "src/node/replica.rs",
            "src/simulation.rs",
            // Only as a target in the default log filter.
            "crates/config/src/options.rs",
            "src/tasks/",
        ],
    ),
];

/// The source of the server: its library, the three crates below it, and the binary.
const SERVER: [&str; 5] =
    ["crates/bin/src", "crates/config/src", "crates/core/src", "crates/mvcc/src", "src"];

/// Directories with Rust source.
const RUST_DIRS: [&str; 4] = ["src", "crates", "testing", "tests"];

/// Packages with their own workspace, which compile the server or parts of it.
const OWN_WORKSPACES: [&str; 2] = ["testing/fuzz", "testing/simulation"];

/// Directories whose files must not import each other cyclically.
const ACYCLIC_DIRS: [&str; 10] = [
    "src/store",
    "src/takeover",
    "src/recovery",
    "src/service",
    "src/consensus",
    "src/members",
    "src/leases",
    "src/backups",
    "src/maintenance",
    "src/integrity",
];

/// Files with inherent impls for a type defined in a sibling file. This list may only shrink.
const STRAY_IMPLS: [&str; 15] = [
    "crates/mvcc/src/alarm.rs",
    "crates/mvcc/src/bulk_load.rs",
    "crates/mvcc/src/dump.rs",
    "crates/mvcc/src/feature_level.rs",
    "crates/mvcc/src/lease.rs",
    "crates/mvcc/src/list_versions.rs",
    "crates/mvcc/src/quota.rs",
    "crates/mvcc/src/range.rs",
    "crates/mvcc/src/rewind.rs",
    "crates/mvcc/src/salvage/skip_corrupt.rs",
    "crates/mvcc/src/schema.rs",
    "crates/mvcc/src/txn.rs",
    "crates/mvcc/src/verify_hash.rs",
    "crates/mvcc/src/view.rs",
    "src/watch/catch_up.rs",
];

/// Maximum line width of Markdown.
const MARKDOWN_COLUMNS: usize = 100;

/// Files with one line per paragraph, because a line break between Chinese characters renders as a space.
const UNWRAPPED: [&str; 1] = ["README.zh-CN.md"];

struct Source {
    /// Relative to the repository root.
    path: String,
    text: String,
}

impl Source {
    /// Returns the top-level module under `src/`.
    fn module(&self) -> &str {
        let below = self.path.strip_prefix("src/").unwrap_or(&self.path);
        let top = below.split('/').next().unwrap_or_default();
        top.strip_suffix(".rs").unwrap_or(top)
    }

    /// Returns whether the file contains only tests, which may import anything.
    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    /// Returns the text without comments and the trailing test module.
    fn code(&self) -> String {
        let tests = self.text.find("#[cfg(test)]\nmod tests {").unwrap_or(self.text.len());
        let (code, _) = self.text.split_at(tests);
        let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        lines.map(|line| line.split(" // ").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension().is_some_and(|extension| extension == wanted)
}

fn read(path: &Path) -> Source {
    let relative = path.strip_prefix(root()).expect("the path is inside the repository");
    Source {
        path: relative.to_str().expect("paths are UTF-8").to_owned(),
        text: fs::read_to_string(path).expect("source is UTF-8"),
    }
}

/// Returns every Rust file under `dir`, sorted by path.
fn sources(dir: &str) -> Vec<Source> {
    files(dir, "rs")
}

/// Returns every file with this extension under `dir`, sorted by path.
fn files(dir: &str, extension: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let mut dirs: Vec<PathBuf> = vec![root().join(dir)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("repository directories are readable") {
            let path = entry.expect("repository directories are readable").path();
            // Skip the build output of nested workspaces.
            if path.is_dir() && !path.ends_with("target") {
                dirs.push(path);
            } else if has_extension(&path, extension) {
                found.push(read(&path));
            }
        }
    }
    found.sort_by(|one, other| one.path.cmp(&other.path));
    found
}

fn is_ident_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the text after each occurrence of `start` at the beginning of a path.
fn paths_from<'a>(code: &'a str, start: &str) -> Vec<&'a str> {
    code.match_indices(start)
        .filter(|(at, _)| !code[..*at].ends_with(|before: char| is_ident_char(before) || before == ':'))
        .map(|(at, start)| &code[at + start.len()..])
        .collect()
}

fn leading_ident(path: &str) -> &str {
    path.split(|c| !is_ident_char(c)).next().unwrap_or_default()
}

/// Returns the first segment of a path, or of each path in a `{…}` list.
fn first_segments(path: &str) -> Vec<&str> {
    let Some(list) = path.strip_prefix('{') else { return vec![leading_ident(path)] };
    let mut names = Vec::new();
    let mut depth = 0_usize;
    let mut item_starts = true;
    for (at, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => item_starts = true,
            c if item_starts && is_ident_char(c) => {
                names.push(leading_ident(&list[at..]));
                item_starts = false;
            }
            _ => {}
        }
    }
    names
}

/// Returns the modules of this crate and the [`STORAGE_LAYERS`] that `code` refers to. Root aliases such as `LogId`
/// are not modules and are ignored.
fn imported_modules<'a>(code: &'a str, modules: &BTreeSet<String>) -> BTreeSet<&'a str> {
    let names = paths_from(code, "crate::").into_iter().flat_map(first_segments);
    let storage = paths_from(code, "kvorum_mvcc::").into_iter().flat_map(first_segments);
    let storage = storage.map(|name| if name == "engine" { "engine" } else { "mvcc" });
    names.chain(storage).filter(|name| modules.contains(*name)).collect()
}

fn may_import(path: &str, module: &str, target: &str) -> bool {
    module == target
        || WIRING.contains(&module)
        || BASE_MODULES.contains(&target)
        || LAYERS.iter().any(|(layer, below)| *layer == module && below.contains(&target))
        || EXCEPTIONS.iter().any(|(prefix, other, _)| path.starts_with(prefix) && *other == target)
}

#[test]
fn modules_import_only_lower_layers() {
    let sources = sources("src");
    let modules: BTreeSet<String> =
        sources.iter().map(Source::module).chain(STORAGE_LAYERS).map(str::to_owned).collect();
    let known = |module: &str| {
        BASE_MODULES.contains(&module)
            || WIRING.contains(&module)
            || LAYERS.iter().any(|(layer, _)| *layer == module)
    };
    let unknown: Vec<_> = modules.iter().filter(|module| !known(module)).collect();
    assert!(unknown.is_empty(), "add these modules to LAYERS or BASE_MODULES: {unknown:?}");

    let mut violations = Vec::new();
    for source in sources.iter().filter(|source| !source.is_test()) {
        for imported in imported_modules(&source.code(), &modules) {
            if !may_import(&source.path, source.module(), imported) {
                violations.push(format!("{} imports {imported}", source.path));
            }
        }
    }
    assert!(violations.is_empty(), "layering violations:\n{}", violations.join("\n"));
}

#[test]
fn layers_only_import_downwards() {
    for (line, (module, below)) in LAYERS.iter().enumerate() {
        for imported in *below {
            let lower = LAYERS.iter().skip(line + 1).any(|(layer, _)| layer == imported);
            assert!(lower, "{module} may not import {imported}, which is not a lower row of the table");
        }
    }
}

#[test]
fn sibling_files_have_no_import_cycles() {
    for dir in ACYCLIC_DIRS {
        let sources = sources(dir);
        // A subdirectory counts as a single file.
        let unit_of = |source: &Source| {
            let path = source.path.strip_prefix(dir)?.strip_prefix('/')?.strip_suffix(".rs")?;
            let (name, within) = path.split_once('/').unwrap_or((path, ""));
            let depth =
                if within.is_empty() { 0 } else { 1 + within.trim_end_matches("mod").matches('/').count() };
            (name != "mod" && !source.is_test()).then(|| (name.to_owned(), depth))
        };
        let names: BTreeSet<_> = sources.iter().filter_map(unit_of).map(|(name, _)| name).collect();
        let module = format!("{}::", dir.replacen("src", "crate", 1).replace('/', "::"));
        let mut remaining: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (source, (name, depth)) in sources.iter().filter_map(|source| Some((source, unit_of(source)?))) {
            let code = source.code();
            let above = "super::".repeat(depth + 1);
            let paths = [paths_from(&code, &above), paths_from(&code, &module)].into_iter().flatten();
            let others =
                paths.flat_map(first_segments).filter(|other| *other != name && names.contains(*other));
            remaining.entry(name.clone()).or_default().extend(others.map(str::to_owned));
        }
        loop {
            let names: BTreeSet<_> = remaining.keys().cloned().collect();
            remaining.retain(|_, imports| !imports.is_disjoint(&names));
            if remaining.len() == names.len() {
                break;
            }
        }
        assert!(
            remaining.is_empty(),
            "these files in {dir} are part of an import cycle, or import one: {remaining:#?}"
        );
    }
}

/// Returns the name of the struct or enum whose definition starts on this line.
fn defined_type(line: &str) -> Option<&str> {
    let visibility_end = if line.starts_with("pub(") { ") " } else { " " };
    let unqualified = if line.starts_with("pub") { line.split_once(visibility_end)?.1 } else { line };
    unqualified.strip_prefix("struct ").or_else(|| unqualified.strip_prefix("enum ")).map(leading_ident)
}

/// Returns the name of the type whose inherent impl starts on this line.
fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl").filter(|_| !line.contains(" for "))?;
    let name = if rest.starts_with('<') { rest.split_once("> ")?.1 } else { rest.strip_prefix(' ')? };
    Some(leading_ident(name))
}

/// Methods need no import, so impls scattered across the source hide dependencies.
#[test]
fn inherent_impls_live_with_their_type() {
    let sources: Vec<_> = SERVER.into_iter().flat_map(sources).filter(|source| !source.is_test()).collect();
    let mut defining_files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for source in &sources {
        for name in source.text.lines().filter_map(defined_type) {
            defining_files.entry(name).or_default().push(&source.path);
        }
    }
    let is_stray = |source: &&Source| {
        let is_defining_module = |defining_file: &&str| {
            let dir = defining_file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib");
            *defining_file == source.path || source.path.starts_with(&format!("{dir}/"))
        };
        let mut types =
            source.text.lines().filter_map(implemented_type).filter_map(|name| defining_files.get(name));
        types.any(|defining_files| !defining_files.iter().any(is_defining_module))
    };
    let stray: Vec<_> = sources.iter().filter(is_stray).map(|source| source.path.as_str()).collect();
    assert_eq!(
        stray, STRAY_IMPLS,
        "move the impl to its type's module, or remove a fixed file from the list"
    );
}

#[test]
fn external_crates_are_confined_to_their_modules() {
    let mut violations = Vec::new();
    for source in SERVER.into_iter().flat_map(sources).filter(|source| !source.is_test()) {
        let code = source.code();
        for (name, prefixes) in CRATES {
            let named = !paths_from(&code, &format!("{name}::")).is_empty();
            if named && !prefixes.iter().any(|prefix| source.path.starts_with(prefix)) {
                violations
                    .push(format!("{} uses {name}, which is only allowed in {prefixes:?}", source.path));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn auxiliary_crates_avoid_server_dependencies() {
    let mut manifests: Vec<_> =
        ["crates", "testing"].into_iter().flat_map(|dir| files(dir, "toml")).collect();
    manifests.retain(|manifest| !OWN_WORKSPACES.iter().any(|own| manifest.path.starts_with(own)));
    manifests.retain(|manifest| manifest.path != "crates/bin/Cargo.toml");
    assert!(!manifests.is_empty(), "auxiliary crates exist");
    for manifest in manifests {
        for heavy in ["rocksdb", "openraft", "actix-web", "kvorum ="] {
            let is_engine = manifest.path == "crates/mvcc/Cargo.toml" && heavy == "rocksdb";
            let depends = manifest.text.lines().any(|line| line.starts_with(heavy));
            assert!(!depends || is_engine, "{} depends on {heavy}", manifest.path);
        }
    }
}

#[test]
fn server_library_depends_on_neither_the_cli_nor_the_benchmark() {
    let manifest = read(&root().join("Cargo.toml"));
    for package in ["kvorum-bench =", "kvorum-cli =", "kvorum-client ="] {
        let depends = manifest.text.lines().any(|line| line.starts_with(package));
        assert!(!depends, "remove `{package} …` from Cargo.toml: editing it would recompile the server");
    }
}

#[test]
fn engine_imports_nothing_from_the_mvcc_store() {
    for source in sources("crates/mvcc/src/engine").iter().filter(|source| !source.is_test()) {
        let code = source.code();
        let mut names = paths_from(&code, "crate::").into_iter().flat_map(first_segments);
        assert!(names.all(|name| name == "engine"), "{} imports from the layer above", source.path);
    }
}

#[test]
fn no_leftovers() {
    // Concatenated at run time, so that this file does not match.
    let leftovers =
        [("to", "do!("), ("unimple", "mented!("), ("db", "g!("), ("FIX", "ME"), ("TO", "DO"), ("XX", "X")]
            .map(|(start, end)| format!("{start}{end}"));
    let mut found = Vec::new();
    for source in RUST_DIRS.into_iter().flat_map(sources) {
        for (number, line) in source.text.lines().enumerate() {
            for leftover in leftovers.iter().filter(|leftover| line.contains(leftover.as_str())) {
                found.push(format!("{}:{}: {leftover}", source.path, number + 1));
            }
        }
    }
    assert!(found.is_empty(), "leftover markers:\n{}", found.join("\n"));
}

#[test]
fn every_file_has_module_doc() {
    let undocumented: Vec<_> = RUST_DIRS
        .into_iter()
        .flat_map(sources)
        .filter(|source| !source.text.starts_with("//! "))
        .map(|source| source.path)
        .collect();
    assert!(undocumented.is_empty(), "these files do not start with `//! `:\n{}", undocumented.join("\n"));
}

/// Returns the numbers of overlong lines. Tables, code blocks, headings and link definitions cannot be
/// wrapped and are exempt.
fn long_lines(markdown: &str) -> Vec<usize> {
    let mut in_code = false;
    let mut long = Vec::new();
    for (number, line) in (1..).zip(markdown.lines()) {
        let text = line.trim_start();
        if text.starts_with("```") {
            in_code = !in_code;
            continue;
        }
        let definition = text.starts_with('[')
            && text.split_once(']').is_some_and(|(_, address)| address.starts_with(": "));
        let is_exempt = in_code || definition || text.starts_with(['|', '#']);
        if !is_exempt && line.chars().count() > MARKDOWN_COLUMNS {
            long.push(number);
        }
    }
    long
}

#[test]
fn markdown_lines_fit_column_limit() {
    // Other directories may contain build output or the data of running nodes.
    let mut manuals: Vec<_> =
        ["benches", "crates", "docs", "testing"].into_iter().flat_map(|dir| files(dir, "md")).collect();
    for entry in fs::read_dir(root()).expect("the repository root is readable") {
        let path = entry.expect("the repository root is readable").path();
        if has_extension(&path, "md") {
            manuals.push(read(&path));
        }
    }
    assert!(manuals.iter().any(|manual| manual.path == "README.md"), "top-level files are included");
    manuals.retain(|manual| !UNWRAPPED.contains(&manual.path.as_str()));
    let long: Vec<_> = manuals
        .iter()
        .flat_map(|manual| long_lines(&manual.text).into_iter().map(|line| format!("{}:{line}", manual.path)))
        .collect();
    assert!(long.is_empty(), "wrap these lines at {MARKDOWN_COLUMNS} columns:\n{}", long.join("\n"));
}

/// Returns the literals in `code` that are error or warning codes.
fn error_codes(code: &str) -> Vec<&str> {
    let is_code = |text: &&str| !text.is_empty() && text.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    let after = |marker: &'static str| code.split(marker).skip(1);
    let first_literal = |rest| {
        let (before, rest) = str::split_once(rest, '"')?;
        // Only an exit code may come first.
        let is_next = before.trim().is_empty()
            || before.trim_start().starts_with("Exit::") && before.matches(',').count() == 1;
        rest.split('"').next().filter(|_| is_next)
    };
    let markers = [
        "code =",
        "code:",
        "Failure::failed(",
        "Failure::new(",
        "RecoveryError::new(",
        "CODE: &str =",
        "_ERROR: &str =",
    ];
    let mut codes: Vec<_> = markers.into_iter().flat_map(after).filter_map(first_literal).collect();
    let bodies = after("fn code(").filter_map(|rest| rest.split("\n    }").next());
    codes.extend(bodies.flat_map(|body| body.split('"').skip(1).step_by(2)));
    if let Some((_, table)) = code.split_once("\nerror_codes! {") {
        codes.extend(table.split("\n}").next().unwrap_or_default().split('"').skip(1).step_by(2));
    }
    codes.retain(is_code);
    codes
}

#[test]
fn every_warning_and_error_has_a_code_in_the_troubleshooting_guide() {
    let guide = read(&root().join("docs/how-to/troubleshooting.md")).text;
    let rows = guide.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let documented: BTreeSet<_> = rows.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    let (mut problems, mut checked) = (BTreeSet::new(), 0);
    for source in sources("src").into_iter().chain(sources("crates")) {
        if source.is_test() || source.path.starts_with("crates/bench/") {
            continue;
        }
        let code = source.code();
        for call in ["warn!(", "error!("].into_iter().flat_map(|name| code.split(name).skip(1)) {
            let fields = call.split(';').next().unwrap_or_default();
            if !fields.contains("code = ") && !fields.contains("code,") {
                problems.insert(format!("{}: no code in {fields}", source.path));
            }
        }
        for found in error_codes(&code) {
            checked += 1;
            problems.extend(
                (!documented.contains(found)).then(|| format!("{}: {found} is not documented", source.path)),
            );
        }
    }
    assert!(problems.is_empty() && checked > 200, "{checked} codes checked: {problems:#?}");
}

/// Commands that need no node with the HTTP API.
const OFFLINE_COMMANDS: [&str; 12] = [
    "restore",
    "recover",
    "unfence",
    "cert",
    "setup",
    "serve",
    "etcd",
    "local",
    "migrate",
    "backup verify",
    "backup list",
    "backup confirm",
];

/// Advice that a node without the HTTP API never gives, by file and fragment, with the reason.
const HTTP_ONLY_ADVICE: [(&str, &str, &str); 13] = [
    ("crates/config/src/lib.rs", "a joining node", "etcd's flags have no --join"),
    ("crates/core/src/auth/error.rs", "an old password", "only the HTTP API has rotations"),
    ("crates/core/src/auth/error.rs", "the root user", "the etcd API returns etcd's text instead"),
    ("src/consensus/mod.rs", "`kvorum init`", "with etcd's flags, a node gives other advice"),
    ("src/members/bootstrap/discovery.rs", "`kvorum init`", "with etcd's flags, a node gives other advice"),
    ("src/members/bootstrap/join.rs", "a new node", "etcd's flags have no --join"),
    ("src/members/changes/switchover.rs", "`kvorum status`", "only the HTTP API has switchovers"),
    ("src/members/peers/quorum.rs", "cannot vote yet", "the etcd API returns etcd's text instead"),
    ("src/node/replica.rs", "has served anyone", "with etcd's flags, a node is not closed"),
    ("src/service/status.rs", "the leader archives", "only the HTTP API has the backup status"),
    ("src/service/caller/quotas.rs", "no quota is set", "only the HTTP API manages quotas"),
    ("src/service/caller/strangers.rs", "on another host", "with etcd's flags, a node is not closed"),
    ("src/service/stamps.rs", "X-Kvorum-Stamp", "only the HTTP API has stamps"),
];

/// With etcd's flags, a node has no HTTP API by default. Its advice must then name the alternative, or how to enable that.
#[test]
fn advice_works_without_the_http_api() {
    let names_online_command = |line: &str| {
        let mut commands = line.split("`kvorum ").skip(1);
        commands.any(|command| !OFFLINE_COMMANDS.iter().any(|offline| command.starts_with(offline)))
    };
    let (mut problems, mut unused) = (Vec::new(), BTreeSet::from(HTTP_ONLY_ADVICE));
    let node_dirs = ["src", "crates/config", "crates/core", "crates/mvcc", "crates/tls"];
    for source in node_dirs.into_iter().flat_map(sources) {
        // A restore is a command of its own, and no node gives its advice.
        let is_exempt =
            ["src/network/", "src/recovery/restore/"].iter().any(|dir| source.path.starts_with(dir));
        if source.is_test() || is_exempt {
            continue;
        }
        for line in source.code().replace("\\\n", "").lines() {
            let needs_http_api = names_online_command(line) || line.contains("GET /v1/");
            if !needs_http_api || line.contains("etcdctl") || line.contains("KVORUM_HTTP_ADDR") {
                continue;
            }
            let is_exception = |(path, fragment, _): &_| source.path == *path && line.contains(*fragment);
            match HTTP_ONLY_ADVICE.into_iter().find(is_exception) {
                Some(exception) => drop(unused.remove(&exception)),
                None => problems.push(format!("{}: {}", source.path, line.trim())),
            }
        }
    }
    assert!(problems.is_empty() && unused.is_empty(), "{problems:#?}; unused exceptions: {unused:#?}");
}

#[test]
fn tour_excerpts_match_the_code() {
    let without_indentation = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let tour = read(&root().join("docs/design/tour.md")).text;
    let excerpts: Vec<_> = tour.split("<!-- excerpt: ").skip(1).collect();
    assert!(!excerpts.is_empty());
    assert_eq!(excerpts.len(), tour.matches("```rust").count(), "each excerpt names its file");

    for excerpt in excerpts {
        let (path, rest) = excerpt.split_once(" -->\n```rust\n").expect("a block follows its marker");
        let (code, _) = rest.split_once("\n```").expect("the block is closed");
        let source = without_indentation(&read(&root().join(path)).text);
        let is_current = source.contains(&without_indentation(code));
        assert!(is_current, "{path} no longer has this excerpt; update docs/design/tour.md:\n{code}");
    }
}

/// `cargo install --git` ignores the repository's configuration, so the manual's command must repeat it.
#[test]
fn install_command_has_the_flags_of_the_cargo_config() {
    let config = fs::read_to_string(root().join(".cargo/config.toml")).unwrap();
    let strings_of = |name: &str| {
        let line = config.lines().find(|line| line.starts_with(name)).unwrap();
        line.split('"').skip(1).step_by(2).collect::<Vec<_>>().join(" ")
    };
    let variables =
        format!("RUSTFLAGS='{}' CXXFLAGS={} \\\n", strings_of("rustflags"), strings_of("CXXFLAGS_x86_64"));

    let manual = fs::read_to_string(root().join("docs/getting-started/install.md")).unwrap();
    assert!(manual.contains(&variables), "the manual's `cargo install --git` must start with {variables}");
}

#[test]
fn long_lines_exempts_unwrappable_markdown() {
    let long = "word ".repeat(21);
    let markdown = format!(
        "# {long}\n{long}\n| {long} |\n[a]: {long}\n[a](b) {long}\n```sh\n{long}\n```\n  {long}\nshort"
    );
    assert_eq!(long_lines(&markdown), [2, 5, 9]);
}

#[test]
fn import_scan_handles_lists_and_ignores_comments_and_similar_names() {
    let source = Source {
        path: "src/store/x.rs".into(),
        text: "//! [`crate::network::A`]\nuse crate::{LogId, engine::{Db, network}, mvcc};\nlet x = crate::codec::Y;\n\
               my_crate::service::f(); // crate::node::Z\n#[cfg(test)]\nmod tests { use crate::config; }"
            .into(),
    };
    let all = ["network", "engine", "mvcc", "codec", "service", "node", "config"].map(str::to_owned).into();
    let code = source.code();
    assert_eq!(imported_modules(&code, &all), ["codec", "engine", "mvcc"].into());
    assert!(paths_from("use openraft_network::x; a::openraft::b", "openraft::").is_empty());
}
