//! Readers search the troubleshooting page for a text from their log, so it must quote the library exactly.

use super::links::{files, read, root};

const GUIDE: &str = include_str!("../../../src/guide/troubleshooting.md");

/// Returns the library's code without its comments, and with each string literal on one line.
fn library_code() -> String {
    let mut code = String::new();
    for file in files(&root().join("src"), "rs") {
        let path = file.strip_prefix(root()).unwrap();
        if path.to_string_lossy().contains("test") {
            continue;
        }
        for line in read(&file).lines().map(str::trim_start) {
            if !line.starts_with("//") {
                code.push_str(line.strip_suffix('\\').unwrap_or(line));
            }
        }
    }
    code
}

/// Returns `true` if one string in `code` has the parts of `quote` in order. A `…` stands for a placeholder.
fn is_printed(code: &str, quote: &str) -> bool {
    code.split('"').any(|mut rest| {
        quote.split('…').all(|part| {
            let Some((_, after)) = rest.split_once(part) else { return false };
            rest = after;
            true
        })
    })
}

#[test]
fn every_quoted_text_is_in_the_library() {
    let code = library_code();
    let items = GUIDE.lines().filter_map(|line| line.strip_prefix("* `"));
    let quotes: Vec<&str> = items.map(|item| item.split_once("`:").unwrap().0).collect();
    assert!(!quotes.is_empty());
    let outdated: Vec<&str> = quotes.into_iter().filter(|quote| !is_printed(&code, quote)).collect();
    assert!(outdated.is_empty(), "the library does not print {outdated:#?}");
}
