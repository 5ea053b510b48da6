//! Checks the links of the manual, as Markdown in the repository and as rustdoc.
//!
//! A page writes each link by reference, and defines the reference at its foot as a relative path. `src/guide/mod.rs`
//! defines it again as a `crate::` path before it includes the page, and rustdoc uses that first definition. Rustdoc
//! itself checks that such a path names an item, but it checks no anchor and accepts a link to a hidden page.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

pub(super) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn guide_folder() -> PathBuf {
    root().join("src/guide")
}

pub(super) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap().replace("\r\n", "\n")
}

fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// Returns the files below `folder` that have this extension, except for build output and installed packages.
pub(super) fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.starts_with('.') || ["target", "node_modules", "corpus"].contains(&&*name) {
            continue;
        }
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
    found
}

/// Returns the lines outside code blocks. The text of a Rust file is that of its doc comments.
fn prose(path: &Path) -> Vec<String> {
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    let mut lines = Vec::new();
    let mut in_code = false;
    for line in read(path).lines() {
        let text = if is_rust { doc_comment(line) } else { Some(line) };
        let Some(text) = text else { continue };
        if text.trim_start().starts_with("```") {
            in_code = !in_code;
        } else if !in_code {
            lines.push(text.to_owned());
        }
    }
    lines
}

fn doc_comment(line: &str) -> Option<&str> {
    let line = line.trim_start();
    line.strip_prefix("//! ").or_else(|| line.strip_prefix("/// "))
}

/// Returns the anchors of a file's headings. GitHub and rustdoc derive them in the same way.
fn anchors(path: &Path) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for line in prose(path) {
        if line.starts_with('#') {
            let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            anchors.insert(title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect());
        }
    }
    anchors
}

fn split_anchor(target: &str) -> (&str, Option<&str>) {
    match target.split_once('#') {
        Some((path, anchor)) => (path, Some(anchor)),
        None => (target, None),
    }
}

/// Parses `[label]: target`.
fn definition(line: &str) -> Option<(String, String)> {
    let (label, target) = line.strip_prefix('[')?.split_once("]: ")?;
    Some((label.to_owned(), target.to_owned()))
}

/// The links of one Markdown file.
#[derive(Default)]
struct Links {
    /// The targets of `[text](target)`.
    inline: Vec<String>,
    /// The labels of `[text][label]` and `[label]`.
    references: BTreeSet<String>,
    definitions: BTreeMap<String, String>,
}

impl Links {
    fn of(path: &Path) -> Self {
        let mut links = Self::default();
        let mut text = String::new();
        for line in prose(path) {
            match definition(&line) {
                Some((label, target)) => _ = links.definitions.insert(label, target),
                None => text.push_str(&format!("{line} ")),
            }
        }
        let mut in_code = false;
        let mut label_start = None;
        for (index, character) in text.char_indices() {
            match character {
                '`' => in_code = !in_code,
                '[' if !in_code => label_start = Some(index + 1),
                ']' if !in_code => {
                    if let Some(start) = label_start.take() {
                        links.add(&text[start..index], &text[index + 1..]);
                    }
                }
                _ => {}
            }
        }
        links
    }

    /// Records the brackets around `label`, which `rest` follows.
    fn add(&mut self, label: &str, rest: &str) {
        if let Some(rest) = rest.strip_prefix('(') {
            self.inline.push(rest.split(')').next().unwrap().to_owned());
        } else if !rest.starts_with('[') {
            self.references.insert(label.to_owned());
        }
    }
}

fn is_external(target: &str) -> bool {
    target.starts_with("https://") || target.starts_with("http://")
}

/// Returns `true` if `target`, relative to the file `from`, names a file and one of its headings.
fn resolves_as_file(from: &Path, target: &str) -> bool {
    let (path, anchor) = split_anchor(target);
    let file = if path.is_empty() { from.to_owned() } else { from.with_file_name(path) };
    file.exists() && anchor.is_none_or(|anchor| anchors(&file).contains(anchor))
}

/// Returns the definitions that `src/guide/mod.rs` gives rustdoc for a page, or `None` if it does not include the page.
fn rustdoc_definitions(page: &Path) -> Option<BTreeMap<String, String>> {
    let modules = read(&guide_folder().join("mod.rs"));
    let name = page.file_stem().unwrap().to_str().unwrap();
    let (_, module) = modules.split_once(&format!("pub mod {name} {{\n"))?;
    let (header, _) = module.split_once(&format!("include_str!(\"{name}.md\")"))?;
    let mut definitions = BTreeMap::new();
    for line in header.lines() {
        let conditional = line.split_once("doc = \"").and_then(|(_, rest)| rest.split('"').next());
        if let Some((label, target)) = conditional.or(doc_comment(line)).and_then(definition) {
            definitions.entry(label).or_insert(target);
        }
    }
    Some(definitions)
}

/// Returns `true` if a `crate::` path and a relative path lead to the same page or item, and to the same heading.
fn is_same_target(rustdoc: &str, markdown: &str) -> bool {
    let (item, item_anchor) = split_anchor(rustdoc);
    let (file, file_anchor) = split_anchor(markdown);
    if let Some(page) = item.strip_prefix("crate::guide::") {
        return file == format!("{page}.md") && item_anchor == file_anchor;
    }
    // A private file has no page but that of its source.
    if let Some(page) = rustdoc.strip_prefix("../../../src/muster_router/") {
        return format!("../{page}") == format!("{markdown}.html");
    }
    let file = guide_folder().join(file);
    if !item.starts_with("crate") || !file.is_file() {
        return false;
    }
    let name = item.rsplit("::").next().unwrap();
    let source = read(&file);
    let defines_item =
        ["struct", "enum", "trait", "fn"].iter().any(|kind| source.contains(&format!("{kind} {name}")));
    let is_module = file.ends_with(format!("{name}/mod.rs")) || file.ends_with(format!("{name}.rs"));
    let is_root = item == "crate" && file.ends_with("lib.rs");
    (defines_item || is_module || is_root) && item_anchor.is_none_or(|anchor| anchors(&file).contains(anchor))
}

#[test]
fn every_link_works_as_markdown() {
    let mut problems = Vec::new();
    for file in files(root(), "md") {
        let links = Links::of(&file);
        for label in &links.references {
            if !links.definitions.contains_key(label) {
                problems.push(format!("{}: [{label}] is not defined", file.display()));
            }
        }
        for target in links.inline.iter().chain(links.definitions.values()) {
            if !is_external(target) && !resolves_as_file(&file, target) {
                problems.push(format!("{}: {target} does not exist", file.display()));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn every_link_of_a_guide_works_in_rustdoc() {
    let mut problems = Vec::new();
    for page in files(&guide_folder(), "md") {
        let name = page.display();
        let links = Links::of(&page);
        let Some(mut for_rustdoc) = rustdoc_definitions(&page) else {
            problems.push(format!("{name}: mod.rs does not include this page"));
            continue;
        };
        for target in &links.inline {
            if !is_external(target) && !target.starts_with('#') {
                problems.push(format!("{name}: write the link to {target} by reference"));
            }
        }
        for (label, markdown) in &links.definitions {
            match for_rustdoc.remove(label) {
                Some(rustdoc) if is_same_target(&rustdoc, markdown) => {}
                Some(rustdoc) => {
                    problems.push(format!("{name}: [{label}] is {markdown}, but {rustdoc} in mod.rs"))
                }
                None => problems.push(format!("{name}: mod.rs does not define [{label}]")),
            }
        }
        for label in for_rustdoc.keys() {
            problems.push(format!("{name}: only mod.rs defines [{label}]"));
        }
    }
    assert_none(&problems);
}

#[test]
fn no_guide_has_a_line_that_only_rustdoc_hides() {
    let mut problems = Vec::new();
    for page in files(&guide_folder(), "md") {
        let text = read(&page);
        for block in text.split("```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap();
            if language.is_empty() || language == "no_run" {
                problems.push(format!("{}: a code block names no language", page.display()));
            }
            if language.starts_with("rust") && code.lines().any(|line| line.trim_start().starts_with("# ")) {
                problems.push(format!("{}: a code block has a hidden line", page.display()));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn every_link_from_a_doc_comment_to_a_guide_works() {
    let mut problems = Vec::new();
    for file in [files(&root().join("src"), "rs"), files(&root().join("examples"), "rs")].concat() {
        for line in prose(&file) {
            for rest in line.split("guide::").skip(1) {
                let target = rest.split(|c: char| !c.is_alphanumeric() && !"_-#".contains(c)).next().unwrap();
                let (page, anchor) = split_anchor(target);
                let page = guide_folder().join(format!("{page}.md"));
                if !page.exists() || anchor.is_some_and(|anchor| !anchors(&page).contains(anchor)) {
                    problems.push(format!("{}: guide::{target} does not exist", file.display()));
                }
            }
        }
    }
    assert_none(&problems);
}
