//! Checks every link to the manual: those in Markdown, those in other files, and those that releases have shipped.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::{Source, has_extension, root};

/// The directories that are scanned besides the root's own files. Others may hold the data of running nodes.
const SCANNED_DIRS: [&str; 14] = [
    ".cargo",
    ".ci",
    ".github",
    "benches",
    "config",
    "console",
    "crates",
    "docs",
    "examples",
    "packaging",
    "scripts",
    "src",
    "testing",
    "tests",
];

/// Names of directories with build output or third-party files.
const SKIPPED_DIRS: [&str; 4] = ["target", "node_modules", "licenses", "__pycache__"];

/// Files that name pages which do not exist, because they are placeholders or test data.
const WITH_INVENTED_PAGES: [&str; 2] = ["tests/qualify.sh", "tests/tidy/links.rs"];

/// Pages in the repository's root that other files name without a directory.
const ROOT_PAGES: [&str; 4] = ["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];

/// The alerts of 0.1.0. Each links to the anchor with its name in the monitoring guide.
const RELEASED_ALERTS: &str = "BackupLate BackupNeedsAttention BackupStopped BackupUnverified \
    CertificateExpiring ConfigMismatch ConnectionsRejected DataCorrupt DataRepaired DiskFillingUp \
    DiskNearlyFull DiskStalled LeaderChanges LeaseExpiryDelayed LogRetentionExceeded NodeDown NodeNotReady \
    Overloaded QuorumAtRisk Restarts SlowDisk SlowNetwork SlowWrites SplitBrain StandbyBehind Unavailable \
    WritesFailing WritesRejected";

/// The pages, and their sections, that the hints, dashboard and manifests of 0.1.0 name.
const RELEASED_HINTS: [(&str, &[&str]); 8] = [
    ("docs/getting-started/install.md", &[]),
    ("docs/getting-started/kubernetes.md", &["Without Helm's checks"]),
    (
        "docs/how-to/disaster-recovery.md",
        &["Corrupt Raft log", "Data corruption", "Full disk", "Rolled-back node", "Split brain"],
    ),
    ("docs/how-to/operations.md", &["Gray failures", "Sizing"]),
    ("docs/how-to/take-over-etcd.md", &["Going on without a member", "The way back"]),
    ("docs/how-to/zones-and-regions.md", &["Loss of the primary region"]),
    ("docs/reference/etcd-compatibility.md", &[]),
    ("docs/reference/http-api.md", &[]),
];

/// What a link names within its target.
#[derive(Debug, PartialEq)]
enum Place {
    Top,
    /// The part of an address after `#`.
    Anchor(String),
    /// The title of a section, as a message quotes it.
    Section(String),
}

#[derive(Debug, PartialEq)]
struct Link {
    /// Relative to the repository root.
    target: PathBuf,
    place: Place,
}

impl Link {
    fn new(target: impl Into<PathBuf>, place: Place) -> Self {
        Self { target: target.into(), place }
    }

    /// Returns what is missing, if the link is broken.
    fn problem(&self) -> Option<String> {
        let path = root().join(&self.target);
        let target = self.target.display();
        if !path.exists() {
            return Some(format!("{target} does not exist"));
        }
        if !has_extension(&path, "md") {
            return None;
        }

        let page = fs::read_to_string(path).expect("pages are UTF-8");
        match &self.place {
            Place::Anchor(anchor) if !anchors(&page).contains(anchor) => {
                Some(format!("{target} has no anchor #{anchor}"))
            }
            Place::Section(title) if !has_section(&page, title) => {
                Some(format!("{target} has no section \"{title}\""))
            }
            Place::Top | Place::Anchor(_) | Place::Section(_) => None,
        }
    }
}

/// Returns the repository's text files.
fn text_files() -> Vec<Source> {
    let entries = |dir: &Path| {
        let entries = fs::read_dir(dir).expect("repository directories are readable");
        entries.map(|entry| entry.expect("repository directories are readable").path())
    };
    let mut pending: Vec<_> = entries(root()).filter(|path| path.is_file()).collect();
    pending.extend(SCANNED_DIRS.map(|dir| root().join(dir)));

    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            if !path.is_symlink() && !SKIPPED_DIRS.iter().any(|name| path.ends_with(name)) {
                pending.extend(entries(&path));
            }
        } else if let Ok(text) = fs::read_to_string(&path) {
            let relative = path.strip_prefix(root()).expect("the path is inside the repository");
            found.push(Source { path: relative.display().to_string(), text });
        }
    }
    found
}

/// Returns the lines outside code blocks.
fn prose_lines(markdown: &str) -> Vec<&str> {
    let mut in_code = false;
    let mut lines = Vec::new();
    for line in markdown.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        } else if !in_code {
            lines.push(line);
        }
    }
    lines
}

fn headings(markdown: &str) -> Vec<&str> {
    let marked = prose_lines(markdown).into_iter().filter(|line| line.starts_with('#'));
    marked.filter_map(|line| line.trim_start_matches('#').strip_prefix(' ')).collect()
}

/// Returns the text between each `start` and the next `end`.
fn delimited<'a>(text: &'a str, start: &str, end: char) -> Vec<&'a str> {
    text.split(start).skip(1).filter_map(|rest| Some(rest.split_once(end)?.0)).collect()
}

/// Returns the anchors of a page: those that GitHub derives from its headings, and the explicit ones.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in headings(markdown) {
        let mut name = heading.to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');

        // A repeated heading gets a number.
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors.extend(delimited(markdown, "<a id=\"", '"').into_iter().map(str::to_owned));
    anchors
}

/// Returns whether a heading starts with `title`, or a paragraph opens with it in bold.
fn has_section(markdown: &str, title: &str) -> bool {
    headings(markdown).iter().any(|heading| heading.starts_with(title))
        || markdown.contains(&format!("**{title}.**"))
}

/// Returns the relative links of the Markdown page at `path`, including its images.
fn markdown_links(path: &str, markdown: &str) -> Vec<Link> {
    let lines = prose_lines(markdown);
    let definitions = lines.iter().filter_map(|line| Some(line.strip_prefix('[')?.split_once("]: ")?.1));
    let prose = lines.join("\n");
    let outside_code_spans = |paragraph: &str| paragraph.split('`').step_by(2).collect::<String>();
    let prose: String = prose.split("\n\n").map(outside_code_spans).collect();

    let mut addresses = delimited(&prose, "](", ')');
    for attribute in [" href=\"", " src=\"", " srcset=\""] {
        addresses.extend(delimited(&prose, attribute, '"'));
    }
    addresses.extend(definitions);
    addresses.retain(|address| !address.contains(':'));

    let link = |address: &str| {
        let (file, place) = match address.split_once('#') {
            Some((file, anchor)) => (file, Place::Anchor(anchor.to_owned())),
            None => (address, Place::Top),
        };
        let target = if file.is_empty() { PathBuf::from(path) } else { Path::new(path).with_file_name(file) };
        Link::new(target, place)
    };
    addresses.into_iter().map(link).collect()
}

/// Returns the page that a path in a source file names, relative to the repository root.
fn named_page(path: &str) -> Option<String> {
    // Packages install `docs` under this name.
    let path = path.replace("/kvorum/manual/", "/docs/");
    let segments: Vec<_> = path.split('/').collect();
    let is_top_level = |name: &&str| SCANNED_DIRS.contains(name) || ROOT_PAGES.contains(name);
    let page = segments.get(segments.iter().position(is_top_level)?..)?.join("/");
    (!page.contains("VERSION")).then_some(page)
}

/// Returns the pages that a file other than Markdown names. It may add an anchor, or a section in one of the forms
/// `"Title" in PAGE` and `PAGE, "Title"`.
fn source_links(text: &str) -> Vec<Link> {
    // Join wrapped comments and strings, and remove the escapes and backticks around titles and paths.
    let trimmed =
        text.lines().map(|line| line.trim_start_matches([' ', '/', '!', '#']).trim_end_matches([' ', '\\']));
    let text = trimmed.collect::<Vec<_>>().join(" ").replace(['\\', '`'], "");
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';

    let mut links = Vec::new();
    for (at, extension) in text.match_indices(".md") {
        let (through_path, after) = text.split_at(at + extension.len());
        let before = through_path.trim_end_matches(|c| is_name_char(c) || c == '.' || c == '/');
        let Some(page) = named_page(through_path.split_at(before.len()).1) else { continue };

        let place = if let Some(rest) = after.strip_prefix('#') {
            Place::Anchor(rest.chars().take_while(|c| is_name_char(*c)).collect())
        } else if let Some(rest) = after.strip_prefix(", \"") {
            Place::Section(rest.split('"').next().unwrap_or_default().to_owned())
        } else if let Some(rest) = before.strip_suffix("\" in ") {
            Place::Section(rest.rsplit('"').next().unwrap_or_default().to_owned())
        } else {
            Place::Top
        };
        links.push(Link::new(page, place));
    }
    links
}

/// Asserts that the links of each origin resolve, and that there are at least `expected`, so that a scan which finds
/// nothing cannot pass.
fn assert_resolved(origins: &[(String, Vec<Link>)], expected: usize) {
    let mut problems = BTreeSet::new();
    for (origin, links) in origins {
        problems.extend(links.iter().filter_map(Link::problem).map(|problem| format!("{origin}: {problem}")));
    }
    assert!(problems.is_empty(), "broken links:\n{}", Vec::from_iter(problems).join("\n"));

    let checked: usize = origins.iter().map(|(_, links)| links.len()).sum();
    assert!(checked >= expected, "only {checked} links were found");
}

fn is_markdown(file: &Source) -> bool {
    has_extension(Path::new(&file.path), "md")
}

#[test]
fn links_in_markdown_resolve() {
    let pages = text_files().into_iter().filter(is_markdown);
    let origins: Vec<_> =
        pages.map(|page| (page.path.clone(), markdown_links(&page.path, &page.text))).collect();
    assert_resolved(&origins, 300);
}

#[test]
fn links_in_code_scripts_and_alerts_resolve() {
    let mut files = text_files();
    files.retain(|file| !is_markdown(file) && !WITH_INVENTED_PAGES.contains(&file.path.as_str()));
    let origins: Vec<_> = files.into_iter().map(|file| (file.path, source_links(&file.text))).collect();
    assert_resolved(&origins, 100);
}

/// Installed binaries and alert rules cannot follow a page that moves. Keep the old anchor with `<a id="…"></a>`.
#[test]
fn links_that_releases_have_shipped_resolve() {
    let mut links = Vec::new();
    for alert in RELEASED_ALERTS.split_whitespace() {
        let anchor = format!("kvorum{}", alert.to_lowercase());
        links.push(Link::new("docs/how-to/monitoring.md", Place::Anchor(anchor)));
    }
    for (page, titles) in RELEASED_HINTS {
        links.push(Link::new(page, Place::Top));
        links.extend(titles.iter().map(|&title| Link::new(page, Place::Section(title.to_owned()))));
    }
    assert_resolved(&[("0.1.0".to_owned(), links)], 1);
}

#[test]
fn anchors_follow_the_rules_of_github() {
    let page =
        "# Helm's `a_b` (x)\n## Again\n```sh\n# comment\n```\n## Again\n<a id=\"old\"></a>\n## 快速 上手";
    assert_eq!(Vec::from_iter(anchors(page)), ["again", "again-1", "helms-a_b-x", "old", "快速-上手"]);
}

#[test]
fn markdown_scan_skips_code_and_external_links() {
    let page = "[`a`\nb](../a.md#x) `[c](c.md)` [d](https://d) [e](#y)\n```\n[f](f.md)\n```\n\
                <img src=\"g.png\">\n\n[h]: h.md";
    let expected = [
        Link::new("docs/../a.md", Place::Anchor("x".into())),
        Link::new("docs/page.md", Place::Anchor("y".into())),
        Link::new("docs/g.png", Place::Top),
        Link::new("docs/h.md", Place::Top),
    ];
    assert_eq!(markdown_links("docs/page.md", page), expected);
}

#[test]
fn source_scan_finds_anchors_and_quoted_sections() {
    let text = r#"hint("see \"Split \
                   brain\" in docs/a.md");
                  //! See `../../docs/b.md`,
                  //! "Full disk", and CONTRIBUTING.md, but not summary.md or docs/$page.md.
                  url: file:///usr/share/doc/kvorum/manual/c.md#alert"#;
    let expected = [
        Link::new("docs/a.md", Place::Section("Split brain".into())),
        Link::new("docs/b.md", Place::Section("Full disk".into())),
        Link::new("CONTRIBUTING.md", Place::Top),
        Link::new("docs/c.md", Place::Anchor("alert".into())),
    ];
    assert_eq!(source_links(text), expected);
}

#[test]
fn missing_pages_anchors_and_sections_are_problems() {
    assert_eq!(Link::new("README.md", Place::Anchor("kvorum".into())).problem(), None);
    assert!(Link::new("docs/missing.md", Place::Top).problem().is_some());
    assert!(Link::new("README.md", Place::Anchor("missing".into())).problem().is_some());
    assert!(Link::new("README.md", Place::Section("Missing".into())).problem().is_some());
}
