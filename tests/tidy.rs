//! The shape of the source, held by an ordinary test: who may import whom, which
//! crates appear where, no leftovers, and how long files have become. Markdown is
//! held to its columns.
//!
//! It reads the source as text. That is enough for paths that start with `crate::`
//! and for names of crates, and it needs no compiler.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Vocabulary: imported by all, importing only each other.
const VOCABULARY: [&str; 6] = ["admission", "config", "deadline", "raft_types", "simulation", "tasks"];

/// Modules of the MVCC crate that `src/lib.rs` re-exports. The layers apply to them too.
const REEXPORTED: [&str; 2] = ["mvcc", "engine"];

/// Wiring: imports whatever it wires together, imported by none.
const WIRING: [&str; 2] = ["lib", "node"];

/// The modules that each other module may import besides the vocabulary. A lower line
/// never imports a higher one, which `layers_only_import_downwards` holds this table to.
const LAYERS: [(&str, &[&str]); 15] = [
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

/// Imports that the table does not allow, each with its reason.
const EXCEPTIONS: [(&str, &str, &str); 7] = [
    ("src/simulation.rs", "mvcc", "the store is given the function that spawns its task"),
    (
        "src/admission/scan_limiter.rs",
        "mvcc",
        "a permit for a scan comes with the budget that the scan is charged to",
    ),
    (
        "src/simulation.rs",
        "openraft_network",
        "a simulation is handed the requests that would go over connections",
    ),
    (
        "src/network/",
        "mvcc",
        "answers show records and pages; the types are data, and the calls go through service",
    ),
    (
        "src/etcd_api/",
        "mvcc",
        "ranges in parts are asked for as pages; the type is data, and the call goes through service",
    ),
    (
        "src/network/raft.rs",
        "openraft_network",
        "peers' calls are answered in the encoding that their sender uses",
    ),
    (
        "src/openraft_network/",
        "store",
        "messages carry log entries and snapshots in the form in which they are stored",
    ),
];

/// The places where a crate may be named: paths start with one of these.
const CRATES: [(&str, &[&str]); 10] = [
    ("rocksdb", &["crates/mvcc/src/engine/", "src/store/log/"]),
    ("actix_http", &["src/network/"]),
    ("actix_server", &["src/network/"]),
    ("actix_service", &["src/network/"]),
    ("actix_web", &["src/network/"]),
    ("tonic", &["src/etcd_api/", "crates/core/src/grpc_status/"]),
    (
        "kvorum_archive",
        &["src/config/archive.rs", "src/backups/", "src/store/replay/", "crates/bin/src/offline/"],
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
        ],
    ),
    (
        "openraft",
        &[
            "src/store/",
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
            // Only as a target in the default filter of the log.
            "src/config/options.rs",
            "src/tasks.rs",
        ],
    ),
];

/// The source of the server: its library, the two crates below it, and the binary.
const SERVER: [&str; 4] = ["crates/bin/src", "crates/core/src", "crates/mvcc/src", "src"];

/// The folders with source in Rust.
const RUST_FOLDERS: [&str; 4] = ["src", "crates", "proof", "tests"];

/// Packages with a workspace of their own, which compile the server or parts of it.
const OWN_WORKSPACES: [&str; 2] = ["proof/fuzz", "proof/simulation"];

/// Folders whose files can be read one after the other.
const READ_IN_TURN: [&str; 7] = [
    "src/service",
    "src/consensus",
    "src/members",
    "src/leases",
    "src/backups",
    "src/maintenance",
    "src/integrity",
];

/// Files that give methods to a type of a file beside them. The list may only shrink.
const STRAY_IMPLS: [&str; 15] = [
    "crates/mvcc/src/alarm.rs",
    "crates/mvcc/src/bulk_load.rs",
    "crates/mvcc/src/dump.rs",
    "crates/mvcc/src/feature_level.rs",
    "crates/mvcc/src/lease.rs",
    "crates/mvcc/src/quota.rs",
    "crates/mvcc/src/range.rs",
    "crates/mvcc/src/rewind.rs",
    "crates/mvcc/src/salvage/skip_corrupt.rs",
    "crates/mvcc/src/schema.rs",
    "crates/mvcc/src/txn.rs",
    "crates/mvcc/src/verify_hash.rs",
    "crates/mvcc/src/versions.rs",
    "crates/mvcc/src/view.rs",
    "src/watch/catch_up.rs",
];

/// Lines after which a file should be split; reported, not refused.
const LONG_FILE: usize = 600;

/// Columns at which a line of Markdown ends.
const MARKDOWN_COLUMNS: usize = 100;

/// Files whose paragraphs are one line each: a line break between Chinese characters
/// is shown as a space.
const UNWRAPPED: [&str; 1] = ["README.zh-CN.md"];

struct Source {
    /// Relative to the repository.
    path: String,
    text: String,
}

impl Source {
    /// The folder or file directly under `src/`.
    fn module(&self) -> &str {
        let below = self.path.strip_prefix("src/").unwrap_or(&self.path);
        let top = below.split('/').next().unwrap_or_default();
        top.strip_suffix(".rs").unwrap_or(top)
    }

    /// True if all of it is tests, which may look anywhere.
    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    /// The text without comments and without the tests at its end.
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
    let relative = path.strip_prefix(root()).expect("it is below the root");
    Source {
        path: relative.to_str().expect("paths are UTF-8").to_owned(),
        text: fs::read_to_string(path).expect("source is UTF-8"),
    }
}

/// Every Rust file under `folder`, in the order of their paths.
fn sources(folder: &str) -> Vec<Source> {
    files(folder, "rs")
}

/// Every file with this extension under `folder`, in the order of their paths.
fn files(folder: &str, extension: &str) -> Vec<Source> {
    let mut found = Vec::new();
    let mut folders: Vec<PathBuf> = vec![root().join(folder)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a folder of the repository can be listed") {
            let path = entry.expect("a folder of the repository can be listed").path();
            // Cargo builds there for a workspace of its own.
            if path.is_dir() && !path.ends_with("target") {
                folders.push(path);
            } else if has_extension(&path, extension) {
                found.push(read(&path));
            }
        }
    }
    found.sort_by(|one, other| one.path.cmp(&other.path));
    found
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The text after each place where `start` stands as a path of its own.
fn paths_from<'a>(code: &'a str, start: &str) -> Vec<&'a str> {
    code.match_indices(start)
        .filter(|(at, _)| !code[..*at].ends_with(|before: char| is_name(before) || before == ':'))
        .map(|(at, start)| &code[at + start.len()..])
        .collect()
}

fn leading_name(path: &str) -> &str {
    path.split(|c| !is_name(c)).next().unwrap_or_default()
}

/// The first names of a path or of a `{…}` list of paths.
fn first_names(path: &str) -> Vec<&str> {
    let Some(list) = path.strip_prefix('{') else { return vec![leading_name(path)] };
    let mut names = Vec::new();
    let mut depth = 0_usize;
    let mut item_starts = true;
    for (at, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => item_starts = true,
            c if item_starts && is_name(c) => {
                names.push(leading_name(&list[at..]));
                item_starts = false;
            }
            _ => {}
        }
    }
    names
}

/// The modules of this crate that `code` names; root aliases such as `NodeId` are
/// vocabulary and no modules.
fn imported_modules<'a>(code: &'a str, modules: &BTreeSet<String>) -> BTreeSet<&'a str> {
    let names = paths_from(code, "crate::").into_iter().flat_map(first_names);
    names.filter(|name| modules.contains(*name)).collect()
}

fn may_import(path: &str, module: &str, target: &str) -> bool {
    module == target
        || WIRING.contains(&module)
        || VOCABULARY.contains(&target)
        || LAYERS.iter().any(|(layer, below)| *layer == module && below.contains(&target))
        || EXCEPTIONS.iter().any(|(place, other, _)| path.starts_with(place) && *other == target)
}

#[test]
fn modules_import_only_what_lies_below_them() {
    let sources = sources("src");
    let modules: BTreeSet<String> =
        sources.iter().map(Source::module).chain(REEXPORTED).map(str::to_owned).collect();
    let known = |module: &str| {
        VOCABULARY.contains(&module)
            || WIRING.contains(&module)
            || LAYERS.iter().any(|(layer, _)| *layer == module)
    };
    let unknown: Vec<_> = modules.iter().filter(|module| !known(module)).collect();
    assert!(unknown.is_empty(), "give these modules a place in LAYERS or VOCABULARY: {unknown:?}");

    let mut wrong = Vec::new();
    for source in sources.iter().filter(|source| !source.is_test()) {
        for imported in imported_modules(&source.code(), &modules) {
            if !may_import(&source.path, source.module(), imported) {
                wrong.push(format!("{} imports crate::{imported}", source.path));
            }
        }
    }
    assert!(wrong.is_empty(), "against the import rules:\n{}", wrong.join("\n"));
}

#[test]
fn layers_only_import_downwards() {
    for (line, (module, below)) in LAYERS.iter().enumerate() {
        for imported in *below {
            let lower = LAYERS.iter().skip(line + 1).any(|(layer, _)| layer == imported);
            assert!(lower, "{module} may not import {imported}, which is no lower line of the table");
        }
    }
}

#[test]
fn files_of_a_folder_import_each_other_in_no_circle() {
    for folder in READ_IN_TURN {
        let sources = sources(folder);
        // A folder within it counts as one file, which is read as a whole.
        let place = |source: &Source| {
            let path = source.path.strip_prefix(folder)?.strip_prefix('/')?.strip_suffix(".rs")?;
            let (name, within) = path.split_once('/').unwrap_or((path, ""));
            let depth =
                if within.is_empty() { 0 } else { 1 + within.trim_end_matches("mod").matches('/').count() };
            (name != "mod" && !source.is_test()).then(|| (name.to_owned(), depth))
        };
        let names: BTreeSet<_> = sources.iter().filter_map(place).map(|(name, _)| name).collect();
        let module = format!("{}::", folder.replacen("src", "crate", 1).replace('/', "::"));
        let mut left: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (source, (name, depth)) in sources.iter().filter_map(|source| Some((source, place(source)?))) {
            let code = source.code();
            let above = "super::".repeat(depth + 1);
            let paths = [paths_from(&code, &above), paths_from(&code, &module)].into_iter().flatten();
            let others = paths.flat_map(first_names).filter(|other| *other != name && names.contains(*other));
            left.entry(name.clone()).or_default().extend(others.map(str::to_owned));
        }
        loop {
            let names: BTreeSet<_> = left.keys().cloned().collect();
            left.retain(|_, imports| !imports.is_disjoint(&names));
            if left.len() == names.len() {
                break;
            }
        }
        assert!(left.is_empty(), "these files of {folder} are in a circle, or import one that is: {left:#?}");
    }
}

/// The name of the struct or enum that a line begins to define.
fn defined_type(line: &str) -> Option<&str> {
    let visibility_end = if line.starts_with("pub(") { ") " } else { " " };
    let unqualified = if line.starts_with("pub") { line.split_once(visibility_end)?.1 } else { line };
    unqualified.strip_prefix("struct ").or_else(|| unqualified.strip_prefix("enum ")).map(leading_name)
}

/// The name of the type to which a line begins to give methods of its own, and not those of a trait.
fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl").filter(|_| !line.contains(" for "))?;
    let name = if rest.starts_with('<') { rest.split_once("> ")?.1 } else { rest.strip_prefix(' ')? };
    Some(leading_name(name))
}

/// A method needs no import, so a type with methods all over the source hides who depends on whom.
#[test]
fn methods_stand_in_the_file_of_their_type_or_in_its_folder() {
    let sources: Vec<_> = SERVER.into_iter().flat_map(sources).filter(|source| !source.is_test()).collect();
    let mut homes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for source in &sources {
        for name in source.text.lines().filter_map(defined_type) {
            homes.entry(name).or_default().push(&source.path);
        }
    }
    let is_stray = |source: &&Source| {
        let is_home = |home: &&str| {
            let folder = home.trim_end_matches(".rs").trim_end_matches("/mod");
            *home == source.path || source.path.starts_with(&format!("{folder}/"))
        };
        let mut types = source.text.lines().filter_map(implemented_type).filter_map(|name| homes.get(name));
        types.any(|homes| !homes.iter().any(is_home))
    };
    let stray: Vec<_> = sources.iter().filter(is_stray).map(|source| source.path.as_str()).collect();
    assert_eq!(stray, STRAY_IMPLS, "move the methods to their type, or strike a mended file from the list");
}

#[test]
fn crates_appear_only_where_they_belong() {
    let mut wrong = Vec::new();
    for source in SERVER.into_iter().flat_map(sources).filter(|source| !source.is_test()) {
        let code = source.code();
        for (name, places) in CRATES {
            let named = !paths_from(&code, &format!("{name}::")).is_empty();
            if named && !places.iter().any(|place| source.path.starts_with(place)) {
                wrong.push(format!("{} names {name}, which belongs to {places:?}", source.path));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn satellites_do_not_depend_on_the_server() {
    let mut manifests: Vec<_> =
        ["crates", "proof"].into_iter().flat_map(|folder| files(folder, "toml")).collect();
    manifests.retain(|manifest| !OWN_WORKSPACES.iter().any(|own| manifest.path.starts_with(own)));
    manifests.retain(|manifest| manifest.path != "crates/bin/Cargo.toml");
    assert!(!manifests.is_empty(), "there are satellites");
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
        let mut names = paths_from(&code, "crate::").into_iter().flat_map(first_names);
        assert!(names.all(|name| name == "engine"), "{} imports from the layer above", source.path);
    }
}

#[test]
fn no_leftovers() {
    // Put together here, so that this file does not contain them.
    let leftovers =
        [("to", "do!("), ("unimple", "mented!("), ("db", "g!("), ("FIX", "ME"), ("TO", "DO"), ("XX", "X")]
            .map(|(start, end)| format!("{start}{end}"));
    let mut found = Vec::new();
    for source in RUST_FOLDERS.into_iter().flat_map(sources) {
        for (number, line) in source.text.lines().enumerate() {
            for leftover in leftovers.iter().filter(|leftover| line.contains(leftover.as_str())) {
                found.push(format!("{}:{}: {leftover}", source.path, number + 1));
            }
        }
    }
    assert!(found.is_empty(), "left over:\n{}", found.join("\n"));
}

#[test]
fn every_file_says_what_it_is() {
    let silent: Vec<_> = RUST_FOLDERS
        .into_iter()
        .flat_map(sources)
        .filter(|source| !source.text.starts_with("//! "))
        .map(|source| source.path)
        .collect();
    assert!(silent.is_empty(), "these files do not open with `//! `:\n{}", silent.join("\n"));
}

#[test]
fn long_files_are_reported() {
    for source in RUST_FOLDERS.into_iter().flat_map(sources) {
        let lines = source.text.lines().count();
        if lines > LONG_FILE {
            println!("{} has {lines} lines; above {LONG_FILE} it may want to be two files", source.path);
        }
    }
}

/// The numbers of the lines that are too long. Tables, code blocks, headings and link
/// definitions can't be broken, and may be longer.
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
        let whole = in_code || definition || text.starts_with(['|', '#']);
        if !whole && line.chars().count() > MARKDOWN_COLUMNS {
            long.push(number);
        }
    }
    long
}

#[test]
fn lines_of_markdown_end_at_their_columns() {
    // Not all folders: some hold what was built, or the data of nodes that run.
    let mut manuals: Vec<_> =
        ["benches", "crates", "docs", "proof"].into_iter().flat_map(|folder| files(folder, "md")).collect();
    for entry in fs::read_dir(root()).expect("the repository can be listed") {
        let path = entry.expect("the repository can be listed").path();
        if has_extension(&path, "md") {
            manuals.push(read(&path));
        }
    }
    assert!(manuals.iter().any(|manual| manual.path == "README.md"), "the files at the top are found");
    manuals.retain(|manual| !UNWRAPPED.contains(&manual.path.as_str()));
    let long: Vec<_> = manuals
        .iter()
        .flat_map(|manual| long_lines(&manual.text).into_iter().map(|line| format!("{}:{line}", manual.path)))
        .collect();
    assert!(long.is_empty(), "wrap these lines at {MARKDOWN_COLUMNS} columns:\n{}", long.join("\n"));
}

#[test]
fn the_manual_and_the_server_avoid_phrases_that_nobody_says() {
    let better = [
        ("asks who calls", "requires a login"),
        ("asks nobody who calls", "requires no login"),
        ("stands one failure", "survives one failure"),
        ("stands fewer failures", "survives fewer failures"),
        ("belongs into", "belongs in"),
        ("by the word of", "according to"),
        ("it is not said", "no … was given"),
        ("serves nobody, for", "serves no clients because"),
    ];
    let pages = ["README.md", "CONTRIBUTING.md"].map(|page| read(&root().join(page)));
    let manual = ["md", "yml", "json"].into_iter().flat_map(|extension| files("docs", extension));
    let mut found = Vec::new();
    for source in manual.chain(pages).chain(SERVER.into_iter().flat_map(sources)) {
        let words = source.text.split_whitespace().filter(|word| !["\\", "//", "///", "//!"].contains(word));
        let text = words.collect::<Vec<_>>().join(" ").to_lowercase();
        for (phrase, instead) in better.iter().filter(|(phrase, _)| text.contains(phrase)) {
            found.push(format!("{}: write \"{instead}\" instead of \"{phrase}\"", source.path));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn the_readmes_have_at_most_250_lines() {
    for page in ["README.md", "README.zh-CN.md"] {
        let lines = read(&root().join(page)).text.lines().count();
        assert!(lines <= 250, "{page} has {lines} lines; move something to docs/");
    }
}

#[test]
fn only_markdown_that_can_be_broken_is_too_long() {
    let long = "word ".repeat(21);
    let markdown = format!(
        "# {long}\n{long}\n| {long} |\n[a]: {long}\n[a](b) {long}\n```sh\n{long}\n```\n  {long}\nshort"
    );
    assert_eq!(long_lines(&markdown), [2, 5, 9]);
}

#[test]
fn paths_are_found_in_lists_and_not_in_comments_or_other_names() {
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
